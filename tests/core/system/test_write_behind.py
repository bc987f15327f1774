"""A long file does not stay in the page cache while it is written."""

import os
import shutil
import subprocess

import numpy as np
import pytest

from taskgraph.core.system.write_behind import WriteBehind

CHUNK = 3 << 20


def write(path, chunks):
    data = np.arange(chunks * CHUNK // 8).view(np.uint8)
    with open(path, "wb") as file:
        behind = WriteBehind(file)
        for start in range(0, len(data), CHUNK):
            behind.write(data[start : start + CHUNK].data)
    return data


def test_the_file_has_all_that_was_written(tmp_path):
    data = write(tmp_path / "file", 7)
    assert (tmp_path / "file").read_bytes() == data.tobytes()


def test_only_the_last_windows_are_in_memory(tmp_path):
    kind = subprocess.check_output(["stat", "--file-system", "--format=%T", tmp_path], text=True).strip()
    if shutil.which("fincore") is None or kind not in ("ext2/ext3", "xfs"):
        pytest.skip("this needs fincore, and a file system on a disk")
    write(tmp_path / "file", 30)
    cached = subprocess.check_output(["fincore", "--bytes", "--noheadings", "--output=RES", tmp_path / "file"])
    assert int(cached) <= 10 * CHUNK < os.path.getsize(tmp_path / "file")

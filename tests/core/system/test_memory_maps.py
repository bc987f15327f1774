"""The one reader of a process's memory maps."""

import mmap
import os

import numpy as np
import pytest

from taskgraph.core.system.memory_maps import map_at, memory_maps


@pytest.mark.parametrize("name", ["plain", "two  spaces", os.fsdecode(b"not utf-8 \xff")])
def test_a_mapped_file_is_found_by_its_name_and_by_an_address(tmp_path, name):
    path = tmp_path.resolve() / name
    path.write_bytes(bytes(3 * mmap.PAGESIZE))
    array = np.memmap(path, offset=mmap.PAGESIZE)
    start = array.ctypes.data
    expected = (start, start + array.nbytes, "rw-s", mmap.PAGESIZE, str(path))
    assert memory_maps(str(path)) == memory_maps(str(path), pid=os.getpid()) == [expected]
    assert map_at(start) == map_at(start + array.nbytes - 1) == expected


def test_only_the_name_of_a_file_is_searched():
    assert memory_maps("rw-p") == []


def test_anonymous_memory_has_no_file_and_an_unused_address_has_no_range():
    assert any(one.file == "" for one in memory_maps())
    assert map_at(0) is None

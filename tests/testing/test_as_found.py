"""Programs that `taskgraph check` starts leave the user's files as they were."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from taskgraph.launch.preload import LIBRARY
from taskgraph.testing.as_found import files_as_found
from tests.helpers.scripts import LIMIT_S, write

pytestmark = pytest.mark.skipif(not LIBRARY.exists(), reason="libjournal.so is not built")

SOURCE = """
    import shutil
    shutil.rmtree("frames"), os.mkdir("frames"), os.system("echo again >> of_child")
    large = open("large", "wb")
    for step in tg.steps(30):
        large.write(bytes([step]) * 5000)
        for path in (f"frames/{step}", "table", "new"):
            with open(path, "a") as file:
                print(step, file=file)
"""


def test_a_check_leaves_the_files_as_it_has_found_them(tmp_path):
    script = write(tmp_path, SOURCE)
    (tmp_path / "frames").mkdir()
    for name in ("frames/3", "frames/99", "table", "large", "of_child"):
        (tmp_path / name).write_bytes(os.urandom(2 << 20 if name == "large" else 10))

    def found():
        return {path: path.is_dir() or (path.read_bytes(), path.stat().st_ino) for path in tmp_path.rglob("*")}

    before, command = found(), [sys.executable, "-m", "taskgraph", "check", script]
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert found() == before


@pytest.mark.skipif(not shutil.which("c++"), reason="needs c++")
def test_a_stream_of_cpp_passes_both_copies_of_the_library(tmp_path):
    source = Path(__file__).parents[1] / "programs" / "writer.cpp"
    subprocess.run(["c++", "-shared", "-fPIC", source, "-o", "writer.so"], cwd=tmp_path, check=True, timeout=LIMIT_S)
    command = [sys.executable, "-c", "import ctypes; ctypes.CDLL('./writer.so').open_files()"]
    with contextlib.chdir(tmp_path), files_as_found(os.environ) as environ:
        subprocess.run(command, env=environ, check=True, timeout=LIMIT_S)
        assert (tmp_path / "log.out").read_text() == "a header\n"
    assert not (tmp_path / "log.out").exists()

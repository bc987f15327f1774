"""Programs that `taskgraph check` starts leave the user's files as they were."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from taskgraph.backends.preload import LIBRARY
from tests.scripts import LIMIT_S, write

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

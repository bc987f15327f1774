"""The hidden directories in a home directory are caches, whose files no rollback touches."""

import subprocess
import sys

import pytest

FOLLOWED = """
import sys
from taskgraph.loops.outputs.recorder import FileRecorder
from taskgraph.loops.outputs.scope import scope

recorder = FileRecorder(sys.argv[1])
recorder.follow(scope(sys.argv[1], ["/home/user/.named/out"], []))
names = ".library/data", ".hidden_file", "plain/.git/data", "nltk_data/data", ".named/out", ".runs/other/data"
print(*(name for name in names if recorder.follows(f"/home/user/{name}")))
"""


@pytest.mark.parametrize(
    ("root", "more"), [("/scratch/run", []), ("/home/user", []), ("/home/user/.runs/one", [".runs/other/data"])]
)
def test_a_hidden_directory_is_a_cache_unless_the_job_runs_in_it_or_names_it(root, more, monkeypatch):
    monkeypatch.setenv("HOME", "/home/user")
    done = subprocess.run([sys.executable, "-c", FOLLOWED, root], capture_output=True, text=True, timeout=60)
    assert done.stdout.split() == [".hidden_file", "plain/.git/data", ".named/out", *more], done.stderr

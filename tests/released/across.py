"""Stop programs under an older Python, and resume them under this one: ``across.py PYTHON [PROGRAM ...]``."""

import sys
import tempfile
from pathlib import Path

import samples

PROGRAMS = "graph_closures", "graph_files", "run_closures", "messages", "script", "pooled_closures", "pooled_files"
PROGRAMS += ("steps_of_python",)


def check(python: str, program: str) -> None:
    with tempfile.TemporaryDirectory() as whole, tempfile.TemporaryDirectory() as stopped:
        right = samples.run(Path(whole), program, **samples.accepted(program))
        first = samples.run(Path(stopped), program, python=python, STOP_AT="5", **samples.accepted(program))
        second = samples.run(Path(stopped), program, **samples.to_resume(program))
    assert first.result is None and second.result == right.result and second.steps[0] > 4, (right, first, second)
    print(f"{program}: resumed at step {second.steps[0]}")


if __name__ == "__main__":
    for program in sys.argv[2:] or PROGRAMS:
        check(sys.argv[1], program)

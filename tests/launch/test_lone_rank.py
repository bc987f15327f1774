"""A single rank of a program without MPI does not see the variables of Open MPI."""

from __future__ import annotations

import sys

import pytest

from taskgraph.launch.lone_rank import as_lone_rank, hint_for
from tests.scripts import run

SOURCE = """\
import os
assert "OMPI_COMM_WORLD_SIZE" not in os.environ
import taskgraph as tg
total = 0
for step in tg.steps(5):
    total += step
print(total)
"""


def test_it_runs_as_under_plain_python_and_survives_a_kill(tmp_path):
    (script := tmp_path / "script.py").write_text(SOURCE)
    done = run(script, ranks=1, faults="kill rank=0 step=3")
    assert (done.status, done.stdout) == (0, "10\n"), done


@pytest.mark.parametrize(
    ("line", "environ", "hides"),
    [
        ("", {}, True),
        ("", {"TG_LONE_RANK": "0"}, False),
        ("os.environ['OMPI_COMM_WORLD_RANK']", {}, False),
        ("from mpi4py import MPI", {}, False),
        ("from mpi4py import MPI", {"TG_LONE_RANK": "1"}, True),
    ],
)
def test_a_program_that_may_need_the_variables_keeps_them(tmp_path, line, environ, hides):
    (script := tmp_path / "script.py").write_text(SOURCE + line)
    program = [sys.executable, str(script)]
    assert (as_lone_rank(program, environ) != program) == hides


def test_a_failure_of_code_that_names_a_variable_is_explained():
    with pytest.raises(KeyError) as caught:
        {}["OMPI_COMM_WORLD_SIZE"]
    assert "TG_LONE_RANK=1 hides" in hint_for(caught.value, {"OMPI_COMM_WORLD_SIZE": "1"})
    assert "TG_LONE_RANK=0 keeps" in hint_for(caught.value, {"TG_LONE_RANK": "1"})
    assert not hint_for(caught.value, {"OMPI_COMM_WORLD_SIZE": "2"})
    assert not hint_for(KeyError(), {"TG_LONE_RANK": "1"})

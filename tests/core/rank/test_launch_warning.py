"""Under a launch line that survives nothing the job says so, once, with the line to use instead."""

from __future__ import annotations

import logging
import re

import pytest

from taskgraph.cli.driver import split
from taskgraph.core.program_needs import OF_STEPS
from taskgraph.core.system.launcher import (
    Obstacle,
    survivable_command,
    survives,
    warn_of_lost_daemons,
    warn_of_mortality,
)

ULFM = {"OMPI_MCA_mpi_ft_enable": "1", "OMPI_COMM_WORLD_RANK": "0", "PRTE_LAUNCHED": "1"}


def test_only_ulfm_survives():
    assert survives(ULFM)
    assert not survives({"OMPI_COMM_WORLD_RANK": "0"})
    assert not survives({"OMPI_MCA_mpi_ft_enable": "false"})


def test_the_line_to_use_instead_has_the_program_as_it_was_started():
    assert (
        survivable_command(4, ["/usr/bin/python3", "-X", "dev", "my driver.py", "--n", "3"])
        == "mpirun --with-ft ulfm -n 4 python3 -X dev 'my driver.py' --n 3"
    )


@pytest.mark.parametrize(
    ("ranks", "environ", "words"),
    [
        (4, ULFM, None),
        (1, {"OMPI_COMM_WORLD_RANK": "0"}, None),
        (4, {"PMI_RANK": "0", "TASKGRAPH_SUPERVISED": "an attempt"}, None),
        (4, {"PRTE_LAUNCHED": "1"}, "to survive that, start it with: mpirun --with-ft ulfm -n 4 python d.py"),
        (4, {"OMPI_COMM_WORLD_RANK": "0"}, "to survive that, start it with: taskgraph run -n 4 d.py"),  # Open MPI 4
        (4, {"PMI_RANK": "0"}, "to survive that, start it with: taskgraph run -n 4 d.py"),
    ],
)
def test_the_warning_comes_where_it_is_true(caplog, ranks, environ, words):
    with caplog.at_level(logging.WARNING):
        warn_of_mortality(ranks, environ, ["python", "d.py"])
    assert [words in record.getMessage() for record in caplog.records] == ([True] if words else [])


def test_a_program_with_steps_is_sent_to_taskgraph_run_also_under_ulfm(caplog):
    warn_of_mortality(4, ULFM, ["python", "d.py", "a b"], OF_STEPS)
    assert caplog.text.endswith("start it with: taskgraph run -n 4 d.py 'a b'\n")


@pytest.mark.parametrize(
    ("obstacle", "advice"),
    [
        (Obstacle("x", "mend it"), "mend it, or start it with: mpirun --with-ft ulfm -n 4 python d.py"),
        (Obstacle("x", "mend it", allows_ulfm=False), "mend it"),
        (Obstacle("x", allows_ulfm=False), "start it with: taskgraph run -n 4 d.py"),
    ],
)
def test_the_advice_has_only_what_helps_against_the_obstacle(caplog, obstacle, advice):
    warn_of_mortality(4, ULFM, ["python", "d.py"], obstacle=obstacle)
    assert caplog.text.endswith(f"dies, because x; to survive that, {advice}\n")


@pytest.mark.parametrize(
    ("machines", "environ", "has_ft_option", "warning"),
    [
        (
            2,
            {"OMPI_VERSION": "5.0.11"},
            False,
            "ends the job; to survive that, export OMPI_PRTERUN=/.*/taskgraph-prterun",
        ),
        (2, {"OMPI_VERSION": "5.0.11"}, True, "ends the job; .* or start it with: taskgraph run -n 4 d.py"),
        (2, {"OMPI_VERSION": "6.0.0"}, False, "it ends the job; to survive that, pass --with-ft ulfm to mpirun"),
        (2, {"OMPI_VERSION": "6.0.0"}, True, "^$"),
        (1, {}, False, "^$"),
        (2, {"TASKGRAPH_SUPERVISED": "an attempt"}, False, "^$"),
    ],
)
def test_a_job_on_several_hosts_says_what_its_mpirun_does_for_a_lost_one(
    caplog, machines, environ, has_ft_option, warning
):
    warn_of_lost_daemons(
        4, machines, {"PRTE_LAUNCHED": "1", **environ}, ["python", "d.py"], has_ft_option=has_ft_option
    )
    assert re.search(warning, caplog.text)


@pytest.mark.parametrize("program", [["d.py", "-n", "1"], ["-u", "d.py"], ["-m", "a.b"], ["/env/bin/train", "x.py"]])
def test_taskgraph_run_finds_the_program_in_the_command_that_is_advised(caplog, program):
    warn_of_mortality(4, ULFM, ["/env/bin/python3", *program], OF_STEPS)
    assert split(caplog.text.partition("taskgraph run ")[2].split()) == (["-n", "4"], program)

"""The programs in `corpus` return with `tg.steps` what they do with `range`, also if they resume in another process."""

from __future__ import annotations

import re

import pytest
from fork_server import DIED
from test_corpus import PROGRAMS, servers, started  # noqa: F401

from taskgraph.core.protocol.ending import STOPPED_EARLY

_UNNOTICED = 0, r"goes on at step \d+\ntaskgraph: not verified: no step was repeated and compared [^\n]*\n\Z"
"""A step changes a variable or an option of a library. The result is wrong, and the job only says that it is unsure."""
NOT_KEPT = {path.stem: _UNNOTICED for path in PROGRAMS if path.parent.name == "within_libraries"} | {
    "sets_options_of_libraries": _UNNOTICED,
    "containers": (0, r"NOT PROTECTED: the job has resumed without the state of stateful\._total"),
    "sets": (1, "KeyError: 'TASKS_OF_TESTS'"),  # a step changes os.environ
    # The first optimizer of the process is made in a step.
    "a_model_without_shapes_and_a_new_optimizer": (1, "optimizer.step closure func is different after the restart"),
}
"""What docs/loops/steps.md names as not saved: the status of the resumed run, and what it says, by program."""

UNREADABLE = {
    "asks_other_threads",
    "constants",
    "draws_curves",
    "figure_before_the_loop",
    "fills_a_cache",
    "graph_of_rustworkx",
    "library_in_c",
    "memory_of_a_file",
    "own_pickles_made_before_the_loop",
    "own_pickles_made_in_the_loop",
    "uses_what_python_has_for_all",
}
"""The programs with an object that taskgraph saves but cannot compare, so that their jobs are not verified."""

_FOR_TASKS = ("leave_in_different_steps", "compiled_by_numba")
_PEERS = re.compile(r"comm\.(?!(steps|allreduce|rank|gather|barrier|size|allgather|bcast)\b)")
ALONE = [path for path in PROGRAMS if not _PEERS.search(path.read_text(encoding="utf-8"))]
ALONE = [path for path in ALONE if path.stem not in _FOR_TASKS]


@pytest.mark.soak_except(*range(4, len(ALONE), 12))
@pytest.mark.parametrize("program", ALONE, ids=lambda path: f"{path.parent.name}/{path.stem}")
def test_it_is_kept(servers, program, tmp_path):  # noqa: F811
    plain = servers[0].run(program, tmp_path, as_rank=0)
    assert plain.status == 0, plain.stderr
    for boundaries in (3, 2):  # the first two epochs end before step 1
        options = {"as_rank": 0, "with_steps": True, "name": "corpus", "checkpoint": tmp_path / f"after {boundaries}"}
        options["strict"] = int(program.stem != "containers")
        if (stopped := servers[0].run(program, tmp_path, stop_after=boundaries, **options)).status:
            break
    assert stopped.status == STOPPED_EARLY, stopped.stderr
    resumed = servers[1].run(program, tmp_path, resume="require", **options)
    if program.stem in NOT_KEPT:
        status, message = NOT_KEPT[program.stem]
        assert resumed.status == status, resumed.stderr
        assert re.search(message, resumed.stderr), resumed.stderr
        assert resumed.result != plain.result
        return
    said = [line for line in stopped.stderr.splitlines() if "to save a later state" not in line]  # on a busy machine
    assert len(said) == 1, stopped.stderr  # it says where it has stopped, and warns of nothing
    assert resumed.status == 0, resumed.stderr
    assert re.search(r"goes on at (?!(step|epoch) 0$)", resumed.stderr, re.MULTILINE), resumed.stderr
    assert resumed.result == plain.result, resumed.stderr


@pytest.mark.soak_except(*range(10, len(ALONE), 24))
@pytest.mark.parametrize("program", ALONE, ids=lambda path: f"{path.parent.name}/{path.stem}")
def test_a_step_that_runs_again_raises_no_false_alarm(servers, program, tmp_path):  # noqa: F811
    if program.stem in NOT_KEPT:
        pytest.skip("its state is not saved")
    options = {"as_rank": 0, "with_steps": True, "repeats": True, "name": "corpus", "checkpoint": tmp_path / "saved"}
    first = servers[0].run(program, tmp_path, checkpoint_every=1, **options)
    assert first.status == DIED, first.stderr
    second = servers[1].run(program, tmp_path, resume="require", **options)
    assert second.status == 0, second.stderr
    assert "was repeated" in second.stderr, second.stderr
    assert ("taskgraph cannot read" in second.stderr) == (program.stem in UNREADABLE), second.stderr
    assert "NOT PROTECTED" not in second.stderr, second.stderr
    assert "in doubt" not in second.stderr or "np.empty" in program.read_text(encoding="utf-8"), second.stderr

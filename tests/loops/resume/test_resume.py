"""With `resume="changed"`, a program that was edited goes on with the new values, or is refused by name."""

from __future__ import annotations

import json
import linecache
import os
import runpy
import sys
import textwrap

import numpy as np
import pytest

import taskgraph as tg
from taskgraph.config import Config
from taskgraph.core.protocol.ending import STOPPED_EARLY
from taskgraph.core.system.file_use import FILE_USE
from taskgraph.loops.resume.provenance import Provenance
from tests.helpers.program_runs import end_program

PROGRAM = """
    import json, os, signal, sys
    import numpy as np
    import taskgraph as tg

    SCALE = 1

    class Model:
        def __init__(self):
            self.total = 0
            self.w = np.zeros(3)
            self.options = {"lr": 0.5}

    def work(comm):
        deck = comm.bcast(json.load(open("deck.json")) if comm.rank == 0 else None)
        model = Model()
        rate = 1
        decay = 8.0
        grid = np.linspace(0, 1, 5)
        sizes, peak = [1, 2], [5]
        noise = np.random.default_rng().random(4)
        for step in comm.steps(deck["steps"]):
            model.total += comm.allreduce(step)
            model.w += 1
            decay /= 2
            peak[0] += 1
            seen = {"rate": rate, "lr": model.options["lr"], "grid": list(grid), "sizes": sizes, "scale": SCALE}
            seen |= {"nu": comm.allgather(deck["nu"]), "noise": noise.sum(), "decay": decay}
            if step == 2 and comm.rank == 0 and os.environ.pop("JOB_STOPS", None):
                os.kill(os.getpid(), signal.SIGUSR1)
                print(noise.sum(), file=open("noise", "w"), flush=True)
        return seen | vars(model)

    found = tg.run(work, tasks=2, name="edited", checkpoint="saved", progress="off", rehearse=1)
"""
DECK = '{"nu": 0.1, "steps": 6}'
pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that runs the program with some edits. It has been stopped once."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["job.py"])

    def run(*edits, deck=DECK, resume="changed"):
        source = textwrap.dedent(PROGRAM)
        for old, new in edits:
            assert old in source
            source = source.replace(old, new)
        (tmp_path / "job.py").write_text(source)
        (tmp_path / "deck.json").write_text(deck)
        linecache.clearcache()
        FILE_USE.clear()  # the user has edited the files, and not the job
        monkeypatch.setenv("TASKGRAPH_RESUME", resume)
        end_program()
        return runpy.run_path("job.py", run_name="__main__")["found"]

    monkeypatch.setenv("JOB_STOPS", "1")
    with pytest.raises(SystemExit, match=str(STOPPED_EARLY)):
        run()
    os.environ.pop("JOB_STOPS", None)
    return run


def test_an_edit_of_a_set_literal_is_an_edit_of_the_function_although_no_file_shows_it():
    config = Config(name="sets", num_tasks=1)
    old, new = (Provenance(eval(f"lambda x: x in {{1, {last}}}"), (), config) for last in (2, 3))
    origin = json.loads(json.dumps(old.describe(()))) | {"run": "earlier"}
    assert (old._changes(1, origin).has_other_code, new._changes(1, origin).has_other_code) == (False, True)


def assert_went_on(found, steps=6):
    assert (found["total"], list(found["w"])) == (steps * (steps - 1), [steps] * 3)


@pytest.mark.slow
def test_a_comment_changes_nothing_and_not_the_numbers_drawn_without_a_seed(run, tmp_path, caplog):
    found = run(("def work", "# a note\n\ndef work"), resume="auto")
    assert_went_on(found)
    assert found["noise"] == float((tmp_path / "noise").read_text())
    assert "has changed" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("edit", "name", "value", "said"),
    [
        (("rate = 1", "rate = 2"), "rate", 2, "rate begins as 2, not 1"),
        (("SCALE = 1", "SCALE = 3"), "scale", 3, "global SCALE begins as 3, not 1"),
        (('"lr": 0.5', '"lr": 0.25'), "lr", 0.25, "model.options['lr'] begins as 0.25, not 0.5"),
        (("linspace(0, 1, 5)", "linspace(0, 4, 5)"), "grid", [0, 1, 2, 3, 4], "grid begins with different values"),
        (("linspace(0, 1, 5)", "linspace(0, 1, 3)"), "grid", [0, 0.5, 1], "grid begins with different values"),
        (("[1, 2]", "[1, 2, 3]"), "sizes", [1, 2, 3], "sizes begins as [1, 2, 3], not [1, 2]"),
        (("self.total = 0", "self.total = 0; self.calls = 7"), "calls", 7, "model.calls is new"),
        (("decay = 8.0", "decay = 3.0"), "decay", 0.125, "decay begins as 3.0, not 8.0, but the loop has changed it"),
        (("], [5]", "], [6]"), "rate", 1, "peak begins as [6], not [5], but the loop has changed it"),
        (("np.zeros(3)", "np.ones(3)"), "rate", 1, "model.w begins with different values, but the loop has changed it"),
    ],
)
def test_an_edit_applies_unless_the_loop_has_changed_the_value_and_is_listed_once(run, caplog, edit, name, value, said):
    found = run(edit)
    assert_went_on(found)
    assert found[name] == value
    assert caplog.text.count(said) == 1


@pytest.mark.slow
def test_a_new_counter_a_new_name_of_an_object_and_a_renamed_class_go_on(run):
    found = run(
        ("    rate = 1\n", "    rate, count, options = 1, 0, model.options\n"),
        ("        decay /= 2\n", "        count += 1\n        options['count'] = count\n"),
        ("Model", "Network"),
    )
    assert_went_on(found)
    assert found["options"] == {"lr": 0.5, "count": 3}


@pytest.mark.slow
def test_what_is_gone_is_dropped(run, caplog):
    found = run(('        self.options = {"lr": 0.5}\n', ""), ('model.options["lr"]', "None"))
    assert_went_on(found)
    assert "options" not in found
    assert "model.options is dropped" in caplog.text


@pytest.mark.slow
def test_an_edit_that_does_not_fit_is_refused_and_the_checkpoint_stays(run):
    said = r"model.w is changed by the loop, and its initial value was float64 \(3,\) but is now"
    with pytest.raises(tg.UsageError, match=said):
        run(("np.zeros(3)", "np.zeros(4)"))
    assert_went_on(run(resume="require"))


@pytest.mark.slow
def test_another_input_deck_is_another_computation_unless_the_user_means_it(run):
    other = DECK.replace("0.1", "0.2")
    with pytest.raises(tg.UsageError, match=r"deck.json has changed. It is kept. Continue it with resume='changed'"):
        run(deck=other, resume="require")
    found = run(deck=other, resume="changed")
    assert_went_on(found)
    assert found["nu"] == [0.2, 0.2]


@pytest.mark.slow
def test_a_deck_may_ask_for_more_steps(run):
    assert_went_on(run(deck=DECK.replace("6", "9")), 9)


@pytest.mark.slow
def test_a_finished_loop_goes_on_with_more_steps_only_if_that_is_required(run, capfd):
    assert_went_on(run(resume="auto"))
    capfd.readouterr()
    found = run(deck=DECK.replace("6", "9"), resume="require")
    assert_went_on(found, 9)
    assert "the final state of a finished run" in capfd.readouterr().err
    assert tg.load_checkpoint("saved").step == 9
    assert_went_on(run(resume="auto"))
    assert "goes on" not in capfd.readouterr().err


def passes_a_message_out_of_its_loop(comm, steps):
    for step in comm.steps(steps):
        if step == steps - 1 and comm.rank == 0:
            comm.send(step, 1)
    return comm.recv() if comm.rank else None


def test_a_finished_loop_whose_messages_outlast_it_is_refused(tmp_path, monkeypatch):
    options = {"tasks": 2, "name": "out", "checkpoint": tmp_path, "inputs": {}, "progress": "off"}
    tg.run(passes_a_message_out_of_its_loop, args=(3,), **options)
    end_program()
    with pytest.raises(tg.UsageError, match="has finished, and cannot be extended"):
        tg.run(passes_a_message_out_of_its_loop, args=(5,), resume="require", **options)


UNDER_MPI = """
    import json, sys
    import numpy as np
    import taskgraph as tg

    def work(comm):
        with open("deck.json") as file:
            deck = comm.bcast(json.load(file) if comm.rank == 0 else None)
        half = comm.Split(comm.rank % 2)
        total, log = np.zeros(1), comm.open(f"log{comm.rank}")
        for step in comm.steps(deck["steps"]):
            total += half.allreduce(deck["nu"])
            print(step, file=log)
        return comm.allreduce(total[0])

    found = tg.run(work, tasks=4, name="deck", checkpoint="saved", progress="off")
    if found:
        print(found)
"""


@pytest.mark.soak
def test_under_mpi_a_finished_loop_goes_on_with_another_deck_and_survives_a_kill(mpirun, tmp_path):
    (tmp_path / "deck.json").write_text('{"nu": 1, "steps": 10}')
    assert mpirun.run(UNDER_MPI, ranks=2, cwd=tmp_path).stdout == "80.0\n"
    (tmp_path / "deck.json").write_text('{"nu": 1, "steps": 20}')
    env = {"TASKGRAPH_RESUME": "require", "TASKGRAPH_FAULTS": "kill rank=1 step=10"}
    done = mpirun.run(UNDER_MPI, ranks=3, ulfm=True, cwd=tmp_path, env=env)
    assert done.stdout == "160.0\n", done
    assert "deck['steps'] begins as 20, not 10" in done.stderr
    assert "1 failure survived" in done.stderr
    assert np.array_equal(np.loadtxt(tmp_path / "log3"), np.arange(20))

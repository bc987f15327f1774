"""Mistakes with `tg.steps` are named, and do not hang."""

from __future__ import annotations

import re

import pytest

import taskgraph as tg
from tests.helpers.scripts import run, write

OF_RANKS = {
    "other lengths": (
        "for step in tg.steps(5 + comm.rank):\n    comm.Barrier()",
        "with 5 steps, after 0 steps, but rank 1 is at the start of loop",
    ),
    "one rank breaks": (
        "loop_stride.GROWTH = 20\nfor step in tg.steps(50):\n    comm.Barrier()\n    if step == 3 and comm.rank: break",
        "rank 1 is at the end of the program, but rank 0 has continued with more steps",
    ),
    "one rank breaks, and goes on into a collective": (
        "for step in tg.steps(50):\n    comm.Barrier()\n    if step == 3 and comm.rank: break\ncomm.recv()",
        r"rank 1 left a loop after 4 steps in line \d+, but rank 0 has continued the loop",
    ),
    "one rank returns while the other is in its next step": (
        "loop_stride.GROWTH = 20\ndef main():\n    for step in tg.steps(50):\n        comm.Barrier()\n"
        "        if step == 3 and comm.rank: return\nmain()\ncomm.recv()",
        r"rank 1 left a loop after 4 steps in line \d+, but rank 0 has continued the loop",
    ),
    "one rank breaks within a step": (
        "for step in tg.steps(50):\n    if step == 3 and comm.rank: break\n    comm.Allreduce(np.ones(1), np.ones(1))",
        r"rank 1 left a loop after 4 steps in line \d+, but rank 0 is still in the last of those steps",
    ),
    "one rank has more items": (
        "for step in tg.steps(iter(range(5 + comm.rank))):\n    pass",
        "all ranks must make the same number of steps",
    ),
    "one rank exits": (
        "for step in tg.steps(9):\n    if step == 3 and comm.rank:\n        sys.exit(7)\n    comm.Barrier()",
        r"sys.exit\(7\)",
    ),
}

# As PETSc does, this waits without releasing the GIL.
HOLDS_GIL = "import ctypes\ndef wait():\n    ctypes.PyDLL(None).read(os.pipe()[0], ctypes.create_string_buffer(1), 1)\n"
UNSEEN = {
    "all hold the GIL": (
        HOLDS_GIL + "for step in tg.steps(50):\n    if step == 3 and comm.rank: break\n    if step == 3: wait()\n"
        "wait()",
        r"rank 1 left a loop after 4 steps in line \d+, but rank 0 is still in the last of those steps, in line \d+ of",
    ),
    "a break, and a collective behind the loop": (
        "for step in tg.steps(50):\n    comm.Barrier()\n    if step == 3 and comm.rank: break\ncomm.recv()",
        "rank 0 has continued the loop",
    ),
    "the other waits before a further break": (
        "for step in tg.steps(50):\n    if step == 3 and comm.rank: break\n    error = comm.allreduce(1.0)\n"
        "    if error < 1: break\ncomm.recv()",
        "rank 0 is still in the last of those steps",
    ),
    "an exception that the program catches": (
        "def solve(step):\n    assert step < 3 or not comm.rank\n    comm.Barrier()\n"
        "try:\n    for step in tg.steps(50):\n        solve(step)\nexcept AssertionError:\n    pass",
        r"rank 1 left a loop after 4 steps in line \d+ by an exception, but rank 0 is still in the last of those steps",
    ),
}

OF_PROGRAM = {
    "an object": (
        "import sqlite3\nlink = sqlite3.connect(':memory:')\nfor step in tg.steps(3):\n    say(link)",
        ["link is an object of class sqlite3.Connection that cannot be pickled", "tg.register", "tg.scratch", "keep=["],
    ),
    "within tg.run": ("tg.run(lambda comm: exec('for _ in tg.steps(3): pass'))", ["within tg.run"]),
    "enumerate": ("for i, step in enumerate(tg.steps(3)):\n    pass", ["tg.steps(enumerate(loader))"]),
    "a copy": ("u = np.ones(3)\nfor step in tg.steps(3, keep=[u.copy()]):\n    u += 1", ["keep[0] is a ndarray"]),
    "no such variable": ("for step in tg.steps(3, scratch=['pdi']):\n    pass", ["no variable of this name"]),
    "two names": ("tg.resuming()\nfor step in tg.steps(3, name='b'):\n    pass", ["the same name= and checkpoint="]),
    "torchrun": (
        "os.environ.update(RANK='0', WORLD_SIZE='2')\nfor step in tg.steps(3):\n    pass",
        ["taskgraph run --torch -n 2"],
    ),
}


@pytest.mark.soak_except(0)
@pytest.mark.parametrize(("source", "text"), OF_RANKS.values(), ids=OF_RANKS)
def test_ranks_that_disagree_end_the_job(tmp_path, source, text):
    done = run(write(tmp_path, source))
    assert done.status in (1, 7), done
    assert re.search(text, done.stderr), done
    assert "relaunch" not in done.stderr


@pytest.mark.soak
@pytest.mark.parametrize(("source", "text"), UNSEEN.values(), ids=UNSEEN)
def test_a_rank_that_leaves_alone_is_named_from_another_host(tmp_path, source, text):
    done = run(write(tmp_path, source), ranks_per_host=1)
    assert done.status == 1, done
    assert re.search(text, done.stderr), done
    assert "relaunch" not in done.stderr


@pytest.mark.soak
def test_a_rank_may_take_long_before_the_same_break(tmp_path):
    source = """
        from taskgraph.core.engine.keeper.departure_watch import PATIENCE_S
        for epoch in tg.steps(2):
            for step in tg.steps(9):
                if step == 3:
                    time.sleep((PATIENCE_S + 4) * (comm.rank == epoch))
                    break
        say(comm.allreduce(step))
    """
    done = run(write(tmp_path, source))
    assert (done.status, done.stdout) == (0, "6\n"), done


@pytest.mark.soak_except(1, 2, 3, 4, 5, 6)
@pytest.mark.parametrize(("source", "texts"), OF_PROGRAM.values(), ids=OF_PROGRAM)
def test_a_program_is_refused_before_its_first_step(tmp_path, source, texts):
    done = run(write(tmp_path, source), ranks=None)
    assert (done.status, done.stdout) == (1, "")
    assert [text for text in texts if text not in done.stderr] == [], done


@pytest.mark.parametrize(
    ("arguments", "keywords", "text"),
    [((1e3,), {}, r"tg.steps\(1000.0\): pass integers"), ((3,), {"scratch": [3]}, "names of variables")],
)
def test_wrong_arguments_are_named(arguments, keywords, text):
    with pytest.raises(tg.UsageError, match=text):
        tg.steps(*arguments, **keywords)

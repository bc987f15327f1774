"""An adapter that cannot restore says so before a failure needs it."""

from __future__ import annotations

import re

import pytest

import taskgraph as tg
from tests.helpers.graph_programs import Program
from tests.helpers.program_runs import end_program

pytestmark = pytest.mark.usefixtures("in_own_folder")

MESSAGE = r"the adapter \S+ cannot restore a \S+\.Placed: AttributeError.*tg\.register"


class Placed(enumerate):
    """Like a library's array, which a restore replaces by a copy. Its adapter fails only for some."""

    def __new__(cls, device=0, *_):
        made = super().__new__(cls, ())
        made.device = device
        return made


def place(device):
    raise AttributeError("aval has no setter")


tg.adapters.declare(lambda cls: cls is Placed, reduce_state=lambda one: (place, (one.device,)) if one.device else None)
TOP = f"from {__name__} import Placed"


def test_a_graph_says_so_before_its_first_epoch():
    with pytest.raises(tg.UsageError, match=rf"self\.x\[1\] of task 0.*{MESSAGE}"):
        Program("self.x = [Placed(0), Placed(1)]", "raise KeyError", TOP).stop()


def test_a_graph_says_so_at_the_first_snapshot_with_an_object_that_an_epoch_has_made(caplog):
    Program("self.x = None", "self.x = Placed(epoch > LATE); return 0", TOP).stop()
    assert re.search(f"NOT PROTECTED.*{MESSAGE}", caplog.text)


def test_a_loop_says_so_before_its_first_step():
    def main(comm):
        x = Placed(1)
        for _ in comm.steps(3):
            raise KeyError(x)

    try:
        with pytest.raises(tg.UsageError, match=MESSAGE):
            tg.run(main, tasks=1, name="loop", checkpoint="saved")
    finally:
        end_program()

"""Large state that does not change is neither copied nor written again, and the smallest change is kept."""

from pathlib import Path

import numpy as np
import pytest

import taskgraph as tg
from taskgraph.core.checkpoints.private_copies import PrivateCopies
from taskgraph.core.checkpoints.store import CheckpointStore

PROGRAM = Path(__file__).parents[2] / "programs" / "frozen_table.py"


def test_one_process_copies_only_the_arrays_that_have_changed():
    copies, arrays = PrivateCopies(), [np.zeros(1 << 16), np.zeros(1 << 16)]
    first = copies.of(0, arrays, {})
    arrays[1][12345] = -0.0
    second = copies.of(0, arrays, {})
    assert second[0] is first[0]
    assert bytes(second[1]) == arrays[1].tobytes() != bytes(first[1])


@pytest.mark.soak
@pytest.mark.parametrize("ranks", [2, 1])
def test_the_final_state_of_a_resumed_run_has_only_the_changes(mpirun, tmp_path, ranks):
    for epochs in 2, 12:
        done = mpirun.run(PROGRAM, ranks=ranks, args=[tmp_path, epochs])
        assert done.status == 0, done
    store = CheckpointStore(str(tmp_path), "frozen")
    first, *_, last = sorted(store.survey().complete, key=lambda manifest: manifest.name)
    store.check(last)
    assert (last.final, last.base) == (True, first.name)
    assert sum(last.sizes) < sum(first.sizes) / 50
    expected = np.arange(5 << 19)
    expected[(2 << 19) + 12345] = -1
    for state in tg.load_checkpoint(tmp_path).values():
        assert np.array_equal(np.concatenate(state["model"]["tables"]), expected)

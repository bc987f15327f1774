"""PyTorch has the job's number of threads, unless a task sets its own."""

import pytest
import torch

import taskgraph as tg
from taskgraph.core.rank.threads import script_calls

pytestmark = pytest.mark.usefixtures("new_account")


@pytest.fixture(autouse=True)
def new_script(monkeypatch):
    monkeypatch.setattr(script_calls, "_calls", {})
    before = torch.get_num_threads()
    yield
    torch.set_num_threads(before)


def counts(comm):
    if comm.rank == 1:
        torch.set_num_threads(4)
    for _ in comm.steps(3):
        comm.barrier()
    return comm.gather(torch.get_num_threads())


def test_the_option_applies_to_the_tasks_that_set_no_number():
    assert tg.run(counts, tasks=3, threads=3) == [3, 4, 3]


def test_a_call_of_the_script_overrides_the_variable_even_if_it_changes_nothing(monkeypatch):
    count = torch.get_num_threads()
    monkeypatch.setenv("OMP_NUM_THREADS", str(count + 1))
    torch.set_num_threads(count)
    assert tg.run(counts, tasks=3) == [count, 4, count]

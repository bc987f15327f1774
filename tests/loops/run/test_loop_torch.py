"""What loops refuse of PyTorch, and when it may be imported. What they keep is in `corpus/pytorch`."""

from __future__ import annotations

import pytest
import torch

import taskgraph as tg

STEPS = 9


def sums_and_goes_back(comm):
    weights, loss = torch.ones(3, requires_grad=True), 0.0
    for step in comm.steps(STEPS):
        loss = loss + (weights**2).sum()
        if step % 3 == 2:
            loss.backward()
            loss = 0.0


def sums_in_place_and_goes_back(comm):
    weights, loss = torch.ones(3, requires_grad=True), torch.zeros(())
    for _ in comm.steps(STEPS):
        loss += (weights**2).sum()
    loss.backward()


def keeps_its_workers(comm):
    loader = torch.utils.data.DataLoader(torch.arange(9), num_workers=1, persistent_workers=True)
    for _ in comm.steps(STEPS):
        list(loader)


@pytest.mark.parametrize(
    ("program", "why"),
    [
        (sums_and_goes_back, r"keep only tensor\.detach"),
        (sums_in_place_and_goes_back, r"keep only tensor\.detach"),
        (keeps_its_workers, "loader._iterator is .* remove persistent_workers=True"),
    ],
)
@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")  # of Python 3.12, because the worker is a fork
@pytest.mark.filterwarnings("ignore:os.fork:RuntimeWarning")  # of JAX, if another test has used it
def test_it_is_refused(program, why):
    with pytest.raises(tg.UsageError, match=why):
        tg.run(program, progress="off", rehearse=1)


IMPORTS_LATE = """
    import taskgraph as tg

    def draws(comm):
        import torch

        torch.manual_seed(comm.rank)
        total = torch.rand(1)
        for _ in comm.steps(3):
            total += comm.allreduce(torch.rand(1))
        return total.item()

    print(tg.run(draws, tasks=2, progress="off", rehearse=1) == tg.run(draws, tasks=2, progress="off"))
"""


@pytest.mark.soak
def test_the_function_may_be_the_first_to_import_torch(mpirun):
    done = mpirun.run(IMPORTS_LATE, ranks=1, timeout_s=120)
    assert done.stdout == "True\n", done

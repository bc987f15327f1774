"""What loops keep of PyTorch: modules, optimizers, hooks, gradients and shared memory. `make torch-test` runs this."""

from __future__ import annotations

import threading
from types import SimpleNamespace

import numpy as np
import pytest

import taskgraph as tg

torch = pytest.importorskip("torch")
STEPS = 9


def a_hook_that_counts(comm):
    model, seen = torch.nn.Linear(3, 1), []
    model.register_forward_hook(lambda module, inputs, output: seen.append(output.item()))
    for _ in comm.steps(STEPS):
        model(torch.ones(3))
    return seen


def a_model_that_grows(comm):
    model = torch.nn.Sequential(torch.nn.Linear(3, 3))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    hook, losses = model.register_forward_hook(lambda *_: None), []
    for step in comm.steps(STEPS):
        if step == 3:
            hook.remove()
            model.append(torch.nn.Linear(3, 3))
            optimizer.add_param_group({"params": model[1].parameters()})
        loss = model(torch.ones(1, 3)).pow(2).sum()
        loss.backward()
        if step % 4 == 3:
            optimizer.step()
            optimizer.zero_grad()
        losses.append(loss.item())
    return losses


def a_model_without_shapes_and_a_new_optimizer(comm):
    model = torch.nn.Sequential(torch.nn.LazyLinear(4), torch.nn.LazyBatchNorm1d(), torch.nn.LazyLinear(1))
    optimizer, losses = None, []
    for step in comm.steps(STEPS):
        if step < 2:
            continue
        losses.append(model(torch.randn(5, 3)).pow(2).mean())
        if optimizer is None:
            optimizer = torch.optim.Adam(model.parameters())
            schedule = torch.optim.lr_scheduler.StepLR(optimizer, 2)
        optimizer.zero_grad()
        losses[-1].backward()
        optimizer.step()
        schedule.step()
    return [loss.item() for loss in losses], model


def batches_over_several_steps(comm):
    loader = torch.utils.data.DataLoader(torch.arange(20.0), 3, shuffle=True)
    total = 0.0
    for step in comm.steps(4 * STEPS):
        if step % len(loader) == 0:
            batches = iter(loader)
        total = 0.9 * total + next(batches).sum().item()
    return total


def sparse_tensors(comm):
    graph, table = torch.eye(5).to_sparse(), torch.nn.Embedding(10, 4, sparse=True)
    optimizer, x = torch.optim.SparseAdam(table.parameters()), torch.ones(5, 2)
    for step in comm.steps(STEPS):
        x = torch.sparse.mm(graph, x) * 0.9
        graph = (graph * 1.1).coalesce()
        optimizer.zero_grad()
        table(torch.tensor([1, step])).sum().backward()
        optimizer.step()
    return x, table.weight.detach()


def a_file_within_each_step(comm):
    model, lines = torch.nn.Linear(3, 1), 0
    for _ in comm.steps(STEPS):
        model.eval()  # not the function of Python, which could read the variables of its caller
        with open("/dev/null", "a") as log:
            lines += log.write("1")
    return lines


def a_sum_of_losses_that_are_not_detached(comm):
    weights, total, each = torch.ones(3, requires_grad=True), torch.zeros(()), []
    for step in comm.steps(STEPS):
        loss = (weights**step).sum()
        loss.backward()
        total += loss
        each.append(loss)
    return total.item(), len(each), weights.grad


def a_tensor_computed_before_the_loop(comm):
    weights = torch.ones(3, requires_grad=True)
    loss = (weights**2).sum()
    for _ in comm.steps(STEPS):
        loss.backward(retain_graph=True)
    return weights.grad


def views_of_a_new_table(comm):
    particles = torch.ones(5, 4)
    for step in comm.steps(STEPS):
        if step % 3 == 1:
            particles = torch.cat([particles, torch.ones(1, 4)])
            position, velocity = particles[:, :2], particles.detach()[:, 2:]
        if step:
            position += velocity * comm.allreduce(step)
    return particles


def views_of_what_existed(comm):
    layer, table = torch.nn.Linear(3, 2), torch.zeros(3000)
    for step in comm.steps(STEPS):
        if step == 1:
            weight, row = layer.weight.data, table[5:7]
        if step:
            weight[0, 0] = comm.allreduce(step)
            row += step
    return layer.weight[0, 0].item(), table.sum()


def arrays_of_tensors_and_tensors_of_arrays(comm):
    old = np.zeros(4)
    for step in comm.steps(STEPS):
        if step == 1:
            tensor, array = torch.zeros(4), np.zeros(1000)
            pairs = [(tensor, tensor.numpy()), (torch.from_numpy(array), array), (torch.from_numpy(old), old)]
        for tensor, array in pairs if step else ():
            tensor += comm.allreduce(1)
            array += step
    return [(float(tensor.sum()), float(array.sum())) for tensor, array in pairs]


def a_tensor_that_grows(comm):
    for step in comm.steps(STEPS):
        if step == 0:
            found = torch.zeros(1)
        found.resize_(step + 1)
        found[step] = comm.allreduce(step)
    return found


@pytest.mark.parametrize(
    "program",
    [
        views_of_a_new_table,
        views_of_what_existed,
        arrays_of_tensors_and_tensors_of_arrays,
        a_tensor_that_grows,
        a_hook_that_counts,
        a_model_that_grows,
        a_model_without_shapes_and_a_new_optimizer,
        a_sum_of_losses_that_are_not_detached,
        a_tensor_computed_before_the_loop,
        batches_over_several_steps,
        sparse_tensors,
        a_file_within_each_step,
    ],
    ids=lambda program: program.__name__,
)
def test_it_is_kept(program):
    once = tg.run(program, tasks=2, progress="off")
    assert repr(tg.run(program, tasks=2, progress="off", rehearse=1)) == repr(once)


SHARED = torch.ones(1, requires_grad=True)


def hooks_tensors_in_its_loop(comm):
    lock, found, counted = threading.Lock(), [], []
    old, bare, new = torch.ones(1, requires_grad=True), torch.nn.Parameter(torch.ones(1)), None
    first = old.register_hook(lambda gradient, lock=lock: gradient + step)  # no pickle could contain this one
    for step in getattr(comm, "steps", range)(STEPS):
        if step == 1:
            new = torch.nn.Parameter(torch.ones(1)), torch.ones(1, requires_grad=True)
            handles = [one.register_hook(lambda gradient: 3 * gradient) for one in (old, bare, *new)]
            bare.register_post_accumulate_grad_hook(lambda tensor: counted.append(tensor.grad.item()))
        if step == 2 + comm.rank:
            handles.append(SHARED.register_hook(lambda gradient, by=2 + comm.rank: by * gradient))
        if step == 5:
            first.remove()
        if step == 7:
            for handle in handles:
                handle.remove()
        tensors = old, bare, SHARED, *(new or ())
        comm.barrier()
        sum(tensors).backward()
        found.append([one.grad.item() for one in tensors])
        for one in tensors:
            one.grad = None
    return comm.gather((found, counted))


@pytest.mark.parametrize("rehearse", [0, 1])
def test_the_hooks_of_tensors_are_kept_and_can_be_removed(rehearse):
    alone = [SimpleNamespace(rank=rank, barrier=lambda: None, gather=lambda one: one) for rank in range(2)]
    expected = list(map(hooks_tensors_in_its_loop, alone))
    assert expected[0][0][4] == [15, 3, 2, 3, 3]
    assert tg.run(hooks_tensors_in_its_loop, tasks=2, progress="off", rehearse=rehearse) == expected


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
        (sums_and_goes_back, r"pass on only tensor\.detach"),
        (sums_in_place_and_goes_back, r"pass on only tensor\.detach"),
        (keeps_its_workers, "loader._iterator is .* leave out persistent_workers=True"),
    ],
)
@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")  # of Python 3.12, because the worker is a fork
def test_it_is_refused(program, why):
    with pytest.raises(tg.UsageError, match=why):
        tg.run(program, progress="off", rehearse=1)


def uses_tensors_as_buffers(comm):
    total, edge, request = torch.ones(2), torch.zeros(2, 2), None
    for _ in comm.steps(4):
        if request is not None:
            request.Wait()
        comm.Allreduce(total + edge[1], total)
        request = comm.Irecv(edge[1], 1 - comm.rank)
        comm.Send(total, 1 - comm.rank)
    return total.tolist()


@pytest.mark.parametrize("rehearse", [0, 1])
def test_a_tensor_is_a_buffer_also_for_a_receive_that_stays_open(rehearse):
    assert tg.run(uses_tensors_as_buffers, tasks=2, progress="off", rehearse=rehearse) == [128.0, 128.0]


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


def test_the_function_may_be_the_first_to_import_torch(mpirun):
    done = mpirun.run(IMPORTS_LATE, ranks=1, timeout_s=120)
    assert done.stdout == "True\n", done

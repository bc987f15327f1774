"""Loaders go on with the batches of an unbroken run, and load as few of them again as they can."""

from __future__ import annotations

import importlib.util
import multiprocessing
import os
import pickle
import random
import signal
import subprocess
import sys

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

from taskgraph.state.registry.adapter import load_adapters
from tests.helpers.scripts import run, start, survives, twin, write

pytestmark = [
    pytest.mark.filterwarnings("ignore:This (process|DataLoader)"),  # the workers are forks, and may outnumber cores
    pytest.mark.filterwarnings("ignore:os.fork:RuntimeWarning"),  # of JAX, if another test has used it
]


def needs(module):
    return pytest.mark.skipif(not importlib.util.find_spec(module), reason=f"{module} is missing: make libraries-test")


class Augmented(torch.utils.data.Dataset):
    def __init__(self):
        self.own = np.random.default_rng(0)

    def __len__(self):
        return 14

    def __getitem__(self, at):
        return torch.tensor([at, random.random(), np.random.random(), torch.rand(()), self.own.random()])


class Remembering(Augmented):
    total = 0

    def __getitem__(self, at):
        self.total += at
        return super().__getitem__(at) + self.total


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return (torch.rand(2) for _ in range(5 + 4 * torch.utils.data.get_worker_info().id))


def epochs(loader, interrupt=lambda batches: None, most=None):
    torch.manual_seed(0)
    found = []
    for _ in range(2):
        for batch in (batches := iter(loader)):
            found.append((batch.tolist(), torch.rand(()).item()))
            if len(found) in (1, 5, 7):
                interrupt(batches)
            if len(found) == most:
                break
    return found


def replace_workers(batches):
    sampled, batches.progress.sampled = batches.progress.sampled, None
    progress = pickle.loads(pickle.dumps(batches.progress))
    progress.sampled = sampled
    batches.restore(progress)


@pytest.mark.soak_except(1, 2)
@pytest.mark.parametrize(
    ("dataset", "is_persistent", "most", "reloads"),
    [(Augmented, False, None, 0), (Augmented, True, 5, 0), (Remembering, False, None, 2), (Stream, False, None, 3)],
    ids=["random augmentations", "persistent workers and a break", "further state", "iterable"],
)
def test_new_workers_go_on_with_the_batches_of_pytorchs_own(caplog, dataset, is_persistent, most, reloads):
    def loader():
        shuffle = dataset is not Stream
        return DataLoader(dataset(), batch_size=2, shuffle=shuffle, num_workers=2, persistent_workers=is_persistent)

    multiprocessing.set_forkserver_preload([__name__])  # or each of a dozen workers would import PyTorch
    load_adapters()
    theirs = loader()
    theirs._get_iterator = lambda: torch.utils.data.dataloader._MultiProcessingDataLoaderIter(theirs)
    ours = loader()
    try:
        assert epochs(ours, replace_workers, most) == epochs(theirs, most=most)
    finally:
        for one in filter(None, (ours._iterator, theirs._iterator)):
            one._shutdown_workers()
    assert caplog.text.count("batches again, because") == reloads


@pytest.mark.soak
@pytest.mark.parametrize("imports", ["torch, taskgraph", "taskgraph, torch"])
def test_workers_that_start_before_the_first_loop_can_be_saved(imports):
    code = f"import {imports}; print(type(iter(torch.utils.data.DataLoader([1], num_workers=1))).__name__)"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, timeout=60).stdout == b"Batches\n"


DATA = """
    import multiprocessing
    multiprocessing.set_start_method("fork")  # these scripts have no guard for their main code
    import random, torch
    from torch.utils.data import DataLoader

    class Noisy(torch.utils.data.Dataset):
        def __len__(self):
            return 40
        def __getitem__(self, at):
            os.write(2, b"load\\n" * (comm.rank == 0))
            return torch.rand(2) + at + random.random()

    torch.manual_seed(comm.rank)
    random.seed(0)
    seen = []

    def train(batch, dies_at):
        seen.append((batch.sum() * torch.rand(())).item())
        comm.Barrier()
        if len(seen) == dies_at:
            die_once()
"""
LOOPS = {
    "endless, persistent": """
    def forever(loader):
        while True:
            yield from loader

    batches = forever(DataLoader(Noisy(), batch_size=2, shuffle=True, num_workers=2, persistent_workers=True))
    next(batches)
    for step in tg.steps(45):
        train(next(batches), 36)
    """,
    "enumerate, no workers": """
    for at, batch in tg.steps(enumerate(DataLoader(Noisy(), batch_size=1, shuffle=True))):
        train(batch + at, 36)
    """,
    "zip, workers": """
    loaders = [DataLoader(Noisy(), batch_size=1, shuffle=True, num_workers=workers) for workers in (0, 1)]
    for a, b in tg.steps(zip(*loaders)):
        train(a * b, 36)
    """,
}


@pytest.mark.soak
@pytest.mark.parametrize("loop", LOOPS)
def test_a_resume_skips_the_batches_before_it(tmp_path, loop):
    done = survives(
        tmp_path, f"{DATA}{LOOPS[loop]}\n    say(comm.gather(seen))", "step 35", env={"TMPDIR": str(tmp_path)}
    )
    assert "again, because" not in done.stderr
    assert done.stderr.partition("launching it again")[2].count("load\n") <= 45, done


@pytest.mark.soak
@pytest.mark.parametrize("dies_at", [4, 26])
def test_persistent_workers_go_on_in_an_inner_loop(tmp_path, dies_at):
    loop = f"""
    loader = DataLoader(Noisy(), batch_size=4, shuffle=True, num_workers=2, persistent_workers=True)
    for epoch in tg.steps(4):
        for batch in tg.steps(loader):
            train(batch, {dies_at})
    say(comm.gather(seen))
    """
    place = f"epoch {dies_at // 10}, batch {dies_at % 10 - 1}"
    survives(tmp_path, DATA + loop, place, env={"TMPDIR": str(tmp_path)})


@pytest.mark.soak
def test_a_data_set_that_changes_as_it_is_read_is_read_again(tmp_path):
    loop = """
    class Mixed(Noisy):
        def __init__(self):
            self.pool = []
        def __getitem__(self, at):
            self.pool.append(at)
            return torch.tensor(random.choice(self.pool))

    for batch in tg.steps(DataLoader(Mixed(), batch_size=2)):
        train(batch, 12)
    say(comm.gather(seen))
    """
    done = survives(tmp_path, DATA + loop, "step 11")
    assert "loads 11 batches again, because its pool" in done.stderr


class Decoding(torch.utils.data.Dataset):
    """Starts a program for each sample, and ends it by the signal that the sample names."""

    def __len__(self):
        return 2

    def __getitem__(self, at):
        with subprocess.Popen(["sleep", "20"]) as decoder:
            decoder.send_signal([signal.SIGTERM, signal.SIGUSR1][at])
            return decoder.wait()


def test_the_children_of_a_worker_get_their_signals():
    load_adapters()
    assert [int(status) for status in DataLoader(Decoding(), num_workers=1)] == [-signal.SIGTERM, -signal.SIGUSR1]


def test_a_worker_outlives_the_signals_of_a_batch_system_but_its_rank_can_end_it():
    load_adapters()
    others = set(multiprocessing.active_children())
    batches = iter(DataLoader(range(20), num_workers=1))
    next(batches)
    (worker,) = set(multiprocessing.active_children()) - others
    for number in (signal.SIGTERM, signal.SIGUSR1):
        os.kill(worker.pid, number)
    assert [int(next(batches)) for _ in range(8)] == list(range(1, 9))
    worker.terminate()
    worker.join(60)
    assert worker.exitcode == 0


@pytest.mark.soak
def test_sigterm_to_ranks_and_workers_is_a_stop(tmp_path):
    loop = """
    import psutil
    for at, batch in tg.steps(enumerate(DataLoader(Noisy(), batch_size=2, shuffle=True, num_workers=1))):
        train(batch, None)
        if at == 8 and comm.rank == 0 and once("stop"):
            ranks = psutil.Process().parent().children()
            pids = [str(one.pid) for rank in ranks for one in (rank, *rank.children()) if one.name() != "kill"]
            os.system(f"kill -TERM {' '.join(pids)}")
        time.sleep(0.1)
    say(comm.gather(seen))
    """
    script, env = write(tmp_path, DATA + loop), {"TMPDIR": str(tmp_path)}
    with start(script, checkpoint="saved", env=env) as job:
        assert (stopped := job.finish(150)).status == 75, stopped
    assert run(script, checkpoint="saved", env=env).stdout == twin(tmp_path / "plain", DATA + loop, env=env).stdout


@pytest.mark.soak
@needs("accelerate")
@pytest.mark.parametrize("items", ["loader", "enumerate(loader)"])
def test_a_loader_of_accelerate_goes_on_with_accumulated_gradients(tmp_path, items):
    loop = f"""
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=4)
    model = torch.nn.Linear(2, 1)
    loader = DataLoader(Noisy(), batch_size=2, shuffle=True, num_workers=1)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.Adam(model.parameters()), loader)
    for epoch in tg.steps(3):
        for batch in tg.steps({items}):
            batch = batch[1] if isinstance(batch, tuple) else batch
            with accelerator.accumulate(model):
                accelerator.backward(model(batch).square().mean())
                optimizer.step()
                optimizer.zero_grad()
            train(batch, 15)
    say(comm.gather(seen), [one.tolist() for one in model.parameters()])
    """
    place = "epoch 1, batch 4" if items == "loader" else "epoch 1, step 4"  # no variable has the batch of a pair
    done = survives(tmp_path, DATA + loop, place, flags=["--torch"], env={"TMPDIR": str(tmp_path)})
    assert "again, because" not in done.stderr


STREAM = """
    import datasets
    from torchdata.stateful_dataloader import StatefulDataLoader

    stream = datasets.Dataset.from_dict({"x": range(60)}).to_iterable_dataset(4).shuffle(seed=comm.rank, buffer_size=20)
    for example in tg.steps(ITEMS):
        train(torch.as_tensor(example["x"]), 21)
    say(comm.gather(seen))
"""


@pytest.mark.soak
@needs("datasets")
@needs("torchdata")
@pytest.mark.parametrize("items", ["stream", "StatefulDataLoader(stream, batch_size=2)"])
def test_a_shuffled_stream_loses_no_example(tmp_path, items):
    done = survives(tmp_path, DATA + STREAM.replace("ITEMS", items), "step 20")
    assert (
        "reads 20 items again, because the state_dict of a shuffled stream does not include its shuffle buffer"
        in done.stderr
    )


@pytest.mark.soak
@needs("torchdata")
@pytest.mark.parametrize("workers", [0, 2])
def test_a_loader_of_torchdata_goes_on_with_the_same_augmentations(tmp_path, workers):
    loop = f"""
    from torchdata.stateful_dataloader import StatefulDataLoader

    loader = StatefulDataLoader(Noisy(), batch_size=4, shuffle=True, num_workers={workers})
    for epoch in tg.steps(3):
        for batch in tg.steps(loader):
            train(batch, 16)
    say(comm.gather(seen))
    """
    done = survives(tmp_path, DATA + loop, "epoch 1, batch 5", env={"TMPDIR": str(tmp_path)})
    assert ("again, because" in done.stderr) == bool(workers)


def test_a_version_of_pytorch_with_other_methods_keeps_its_own_iterator(monkeypatch):
    load_adapters()
    workers = sys.modules["taskgraph.adapters.libraries.torch.workers"]
    assert workers.with_batches(iter) is not iter
    monkeypatch.delattr(workers.Batches.__base__, "_shutdown_workers")
    assert workers.with_batches(iter) is iter


@pytest.mark.soak
@needs("accelerate")
@pytest.mark.parametrize(
    ("settings", "batches"),
    [("dispatch_batches=True", "batch_size=2"), ("even_batches=False", "batch_sampler=[[0], [1, 2], [3, 4, 5]]")],
)
def test_other_loaders_of_accelerate_run_with_checkpoints(tmp_path, settings, batches):
    source = f"""
    import torch
    from accelerate import Accelerator, DataLoaderConfiguration

    accelerator = Accelerator(cpu=True, dataloader_config=DataLoaderConfiguration({settings}))
    total = 0
    for batch in tg.steps(accelerator.prepare(torch.utils.data.DataLoader(torch.arange(6), {batches}))):
        total += int(batch.sum())
    say(total)
    """
    done = run(write(tmp_path, source), ranks=None, checkpoint="saved")
    assert (done.status, done.stdout) == (0, "15\n"), done


@pytest.mark.soak
def test_a_data_set_that_cannot_be_read_again_ends_the_job(tmp_path):
    loop = """
    class Unseeded(Noisy):
        def __getitem__(self, at):
            return torch.tensor(list(os.urandom(2)), dtype=torch.float32)

    for step, batch in tg.steps(enumerate(DataLoader(Unseeded(), batch_size=4, num_workers=2))):
        step == 5 and die_once(rank=0)
    """
    done = run(write(tmp_path, DATA + loop), ranks=1, env={"TMPDIR": str(tmp_path)})
    assert done.status == 1 and "NOT PROTECTED: the data set of a DataLoader" in done.stderr, done

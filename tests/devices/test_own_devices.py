"""Each rank of a graph has its own device, and a task follows its heir onto another one."""

import importlib.util
import os
from pathlib import Path

import pytest

import taskgraph as tg
from taskgraph.core.system.launcher import local_rank_in
from tests.devices.build import HERE, IS_REAL
from tests.helpers.scripts import run

PROGRAM = Path(__file__).parents[1] / "programs" / "graph_on_devices.py"
IN_PLACE = ["--oversubscribe", "--no-replace"]

TRAINER = """
import os, sys, torch, gpu, taskgraph as tg
from torch.optim.optimizer import register_optimizer_step_pre_hook

def check_devices(optimizer, *_):
    for parameter, state in optimizer.state.items():
        assert parameter.device == state.get("exp_avg", parameter).device == tg.device()

def loss(model, batch):
    assert {one.device for one in (*batch, *model.parameters(), *model.buffers())} == {tg.device()}
    return (model(batch[0] + torch.randn_like(batch[0])) - batch[1]).square().mean()

register_optimizer_step_pre_hook(check_devices)
rank = int(os.environ.get("OMPI_COMM_WORLD_RANK", 0))
device = torch.device(gpu.OWN.type, (rank + 1) % gpu.COUNT)  # not the one that tg.device() would choose
torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.randn(64, 600), torch.randn(64, 1))
model = torch.nn.Sequential(torch.nn.Linear(600, 600), torch.nn.BatchNorm1d(600), torch.nn.Linear(600, 1))
optimizer = torch.optim.AdamW(model.to(device).parameters())
trainer = tg.Trainer(
    model, optimizer, data, loss, batch_size=16, tasks=4, steps=8, clip_norm=1.0, eval_data=data,
    shard_optimizer=sys.argv[1] == "sharded", protect_every=1, strict=True,
)
status = trainer.start()
if trainer.is_main:
    print([one.cpu().reshape(-1).view(torch.int32).sum().item() for one in model.state_dict().values()])
sys.exit(status)
"""

COPIES = """
import os, torch, gpu, standin, taskgraph as tg

moved = tg.scratch([])

def loss(model, x):
    moved.append(standin.counter("bytes_to_host").value + standin.counter("bytes_to_device").value)
    return model(x).mean()

torch.manual_seed(0)
model = torch.nn.Linear(1000, 1000).to(tg.device())
optimizer = torch.optim.Adam(model.parameters())
options = {"protect_every": 100, "check_loss": False}  # the calls of the check would count as micro-batches
tg.Trainer(model, optimizer, torch.ones(4, 1000), loss, batch_size=4, tasks=4, steps=6, **options).start()
os.write(1, b"%.2f " % ((moved[-1] - moved[-1 - len(moved) // 6]) / model.weight.nbytes))
"""

SUMS = """
import torch, gpu, taskgraph as tg

buffer = torch.ones(16, 1 << 16, device=tg.device())

class Adder(tg.Task):
    def set_epoch(self, ctx, epoch):
        ctx.compose(lambda ins, outs: outs[0].put(buffer), outs=ctx.reduce_scatter("sum"))
        ctx.compose(lambda ins, outs: print(ins[0].get()[0].item()), ins=ctx.reduce_scatter("sum"))

job = tg.Job("sums", 16, epochs=2)
job.set_task_builder(lambda task_id: Adder())
job.start()
print(gpu.peak() // buffer.nbytes)
"""

OTHER_LIBRARY = """
import sys, numpy as np, taskgraph as tg
{}

class Counter(tg.Task):
    def init(self, framework):
        self.device, self.state = framework.device, framework.protect("state", dict(count=None))

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.count)

    def count(self, ins, outs):
        if self.state["count"] is None:
            self.state["count"] = put(np.zeros(1))
        self.state["count"] += 1
        assert number_of(self.state["count"]) == self.device.id

    def exit(self):
        return get(self.state["count"]).item()

job = tg.Job("counters", 2, epochs=6, protect_every=1, strict=True)
job.set_task_builder(lambda task_id: Counter())
status = job.start()
if job.is_main:
    print(job.results)
sys.exit(status)
"""
ARRAYS = {
    "cupy": "import cupy; put, get, number_of = cupy.asarray, cupy.ndarray.get, lambda x: x.data.mem.device_id",
    "jax": "import jax; put = lambda x: jax.device_put(x, tg.device())\n"
    "get, number_of = np.array, lambda x: x.device.id",
}


def script(folder, source):
    (folder / "script.py").write_text(source)
    return folder / "script.py"


@pytest.fixture(scope="module")
def expected(env):
    done = run(PROGRAM, ranks=None, env=env)
    assert done.status == 0 and done.stdout, done
    return done.stdout


def test_the_launcher_knows_the_local_rank_better_than_slurm():
    assert local_rank_in({"SLURM_LOCALID": "0", "OMPI_COMM_WORLD_LOCAL_RANK": "3"}) == 3
    assert (local_rank_in({"SLURM_LOCALID": "2"}), local_rank_in({})) == (2, 0)


def test_a_device_is_asked_for_by_its_library():
    with pytest.raises(tg.UsageError, match=r"tg.device\('cuda'\) needs a library with devices"):
        tg.device("cuda")


@pytest.mark.soak
@pytest.mark.torch
def test_the_tasks_of_a_broken_device_go_on_with_the_same_bits_on_another(env, expected):
    done = run(PROGRAM, ranks=3, flags=IN_PLACE, env=env | {"BREAKS": "1 in 5"}, backups=1, ranks_per_host=1)
    assert (done.status, done.stdout) == (0, expected), done
    assert "the device of rank 1 failed" in done.stderr and "relaunch" not in done.stderr


@pytest.mark.torch
@pytest.mark.soak
def test_a_device_that_stays_broken_leaves_a_checkpoint_for_other_devices(env, expected, tmp_path):
    done = run(PROGRAM, flags=["--no-ulfm"], env=env | {"BREAKS": "1 in 5"}, checkpoint=tmp_path)
    assert done.status == 75 and "stays broken" in done.stderr, done
    done = run(PROGRAM, ranks=None, env=env, checkpoint=tmp_path)
    assert (done.stdout, "at epoch 5" in done.stderr, "other values" in done.stderr) == (expected, True, False), done


@pytest.mark.torch
@pytest.mark.soak
def test_a_sum_of_sixteen_tasks_needs_five_tensors_beside_the_buffer(env, tmp_path):
    done = run(script(tmp_path, SUMS), ranks=None, env=env)
    assert done.stdout.split() == ["16.0"] * 32 + ["6"], done


@pytest.mark.torch
@pytest.mark.soak
@pytest.mark.parametrize("optimizer", ["sharded", "whole"])
def test_the_trainer_keeps_its_bits_through_a_kill(env, tmp_path, optimizer):
    alone = run(script(tmp_path, TRAINER), optimizer, ranks=None, env=env)
    assert alone.status == 0 and alone.stdout, alone
    done = run(script(tmp_path, TRAINER), optimizer, flags=IN_PLACE, env=env, faults="kill rank=0 epoch=5")
    assert (done.status, done.stdout, "takes over" in done.stderr) == (0, alone.stdout, True), done


@pytest.mark.torch
@pytest.mark.soak
@pytest.mark.skipif(IS_REAL, reason="only the stand-in counts its copies")
@pytest.mark.parametrize(("ranks", "gradients"), [(1, 0), (2, 2.5), (4, 2.25)])
def test_a_step_of_the_trainer_copies_two_gradients_and_its_own_rows(env, tmp_path, ranks, gradients):
    done = run(script(tmp_path, COPIES), ranks=ranks, flags=IN_PLACE, env=env)
    assert list(map(float, done.stdout.split())) == pytest.approx([gradients] * ranks, abs=0.02), done


@pytest.mark.soak
@pytest.mark.parametrize("library", ARRAYS)
def test_arrays_of_other_libraries_follow_their_task(tmp_path, library):
    env = {"JAX_PLATFORMS": "cpu", "XLA_FLAGS": "--xla_force_host_platform_device_count=2"}
    if library == "cupy" and not IS_REAL:
        env = {"PYTHONPATH": f"{HERE / 'site-packages'}{os.pathsep}{HERE.parents[1]}"}
    elif not importlib.util.find_spec(library):
        pytest.skip(f"{library} is not installed")
    source = OTHER_LIBRARY.format(ARRAYS[library])
    done = run(script(tmp_path, source), flags=IN_PLACE, env=env, faults="kill rank=0 epoch=3")
    assert (done.status, done.stdout, "takes over" in done.stderr) == (0, "[6.0, 6.0]\n", True), done

"""Tensors of a device travel through the channels of a graph by way of the host, and arrive on the device."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

GRAPH = """
import sys
import torch
import gpu
import taskgraph as tg

class Shard(tg.Task):
    def init(self, framework):
        self.id = framework.task_id
        self.weights = framework.protect("weights", torch.zeros(64, 128, device=gpu.OWN), copy=False)

    def set_epoch(self, ctx, epoch):
        total = ctx.allreduce("total")
        ctx.compose(self.give, outs=[ctx.outbound((self.id + 1) % 4, "row"), total])
        ctx.compose(self.take, ins=[ctx.inbound((self.id - 1) % 4, "row"), total])

    def give(self, ins, outs):
        outs[0].put(torch.arange(256.0, device=gpu.OTHER)[::2] * self.id)
        outs[1].put({"gradient": torch.ones(128, 64, device=gpu.OWN).T})

    def take(self, ins, outs):
        row, gradient = ins[0].get(), ins[1].get()["gradient"]
        assert (row.device, gradient.device) == (gpu.OTHER, gpu.OWN)
        self.weights += gradient + row.to(gpu.OWN)

    def exit(self):
        return self.weights[0, :2]

job = tg.Job("devices", num_tasks=4, epochs=5)
job.set_task_builder(lambda task_id: Shard())
status = job.start()
if job.is_main:
    print([result.tolist() for result in job.results], job.results[3].device == gpu.OWN)
sys.exit(status)
"""


@pytest.mark.soak
@pytest.mark.torch
def test_tensors_arrive_on_their_device_within_a_rank_between_ranks_and_after_a_kill(tmp_path, mpirun, env):
    (tmp_path / "graph.py").write_text(GRAPH)
    env = env | {"TASKGRAPH_FAULTS": "kill rank=1 epoch=3", "TORCHINDUCTOR_CACHE_DIR": str(tmp_path)}
    done = mpirun.run(tmp_path / "graph.py", ranks=3, env=env, ulfm=True, timeout_s=240)
    assert (done.status, "takes over" in done.stderr) == (0, True), done
    assert done.stdout == "[[20.0, 50.0], [20.0, 20.0], [20.0, 30.0], [20.0, 40.0]] True\n", done


RECORDED = """
import os, torch, taskgraph as tg
if "NO_GPU" not in os.environ:
    import gpu

class Node(tg.Task):
    def init(self, framework):
        self.weights = framework.protect("weights", torch.ones(3, device=tg.device()), copy=False)

    def set_epoch(self, ctx, epoch):
        ctx.compose(lambda ins, outs: self.weights.mul_(2))

job = tg.Job("recorded", 1, epochs=3, replay="0:1")
job.set_task_builder(lambda task_id: Node())
job.start()
"""

ENCODED = """
import torch, gpu
from taskgraph.graph.values import GraphCodec

GraphCodec().encode(torch.ones(3).to(gpu.OWN))
print(gpu.counter("unsynchronized_copies").value)
"""


def python(directory, env, *words):
    command = [sys.executable, *words]
    return subprocess.run(command, cwd=directory, env=os.environ | env, capture_output=True, text=True, timeout=240)


@pytest.mark.torch
@pytest.mark.skipif(os.environ.get("DEVICE") == "cuda", reason="only the stand-in counts its copies")
def test_a_tensor_is_sent_only_after_all_streams_of_its_device_have_finished(tmp_path, env):
    done = python(tmp_path, env, "-c", ENCODED)
    assert done.stdout == "0\n", done


@pytest.mark.torch
@pytest.mark.soak
def test_a_replay_from_a_gpu_runs_on_one_and_says_why_it_fails_without(tmp_path, env):
    (tmp_path / "graph.py").write_text(RECORDED)
    assert python(tmp_path, env, "graph.py").returncode == 0
    replay = "-m", "taskgraph", "replay", "replays/recorded/task-0-epoch-1.replay", "graph.py"
    assert "the same bits" in python(tmp_path, env, *replay).stderr
    done = python(tmp_path, {"NO_GPU": "", "CUDA_VISIBLE_DEVICES": ""}, *replay)
    assert done.returncode == 1 and "the job ran this task on a GPU" in done.stderr, done

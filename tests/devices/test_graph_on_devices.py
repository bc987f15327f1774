"""Tensors of a device travel through the channels of a graph by way of the host, and arrive on the device."""

from __future__ import annotations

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


@pytest.mark.torch
def test_tensors_arrive_on_their_device_within_a_rank_between_ranks_and_after_a_kill(tmp_path, mpirun, env):
    (tmp_path / "graph.py").write_text(GRAPH)
    env = env | {"TASKGRAPH_FAULTS": "kill rank=1 epoch=3", "TORCHINDUCTOR_CACHE_DIR": str(tmp_path)}
    done = mpirun.run(tmp_path / "graph.py", ranks=3, env=env, ulfm=True, timeout_s=240)
    assert (done.status, "takes over" in done.stderr) == (0, True), done
    assert done.stdout == "[[20.0, 50.0], [20.0, 20.0], [20.0, 30.0], [20.0, 40.0]] True\n", done

"""A dead rank never blocks its senders, however many messages are on their way to it."""

import subprocess
import sys
from pathlib import Path

import pytest

from taskgraph.testing.mpirun import command

RANDOM = Path(__file__).parents[1] / "programs" / "random_graph.py"
FEW_FRAGMENTS = {"OMPI_MCA_btl_sm_free_list_max": "512"}

RING = """
    import sys, time
    import taskgraph as tg
    import numpy as np

    channels, arrays, delay = map(int, sys.argv[1:])

    class Node(tg.Task):
        def init(self, framework):
            self.total = framework.protect("total", np.zeros(1))

        def set_epoch(self, ctx, epoch):
            right, left = (ctx.task_id + 1) % 3, (ctx.task_id - 1) % 3
            ctx.compose(lambda ins, outs: None)
            if epoch == 3:
                ctx.compose(self.send, outs=[ctx.outbound(right, tag, delay=delay) for tag in range(channels)])
            if epoch == 3 + delay:
                ctx.compose(self.add, ins=[ctx.inbound(left, tag, delay=delay) for tag in range(channels)])

        def send(self, ins, outs):
            time.sleep(1 if self.ctx.task_id == 1 else 0)  # the victim receives nothing while it is flooded
            for out in outs:
                out.put([np.ones(2000) for _ in range(arrays)])

        def add(self, ins, outs):
            self.total += sum(np.sum(channel.get()) for channel in ins)

        def exit(self):
            return [np.full(10_000, self.total[0]) for _ in range(250)]

    job = tg.Job("ring", num_tasks=3, epochs=8)
    job.set_task_builder(lambda task_id: Node())
    status = job.start()
    if job.is_main:
        print(np.unique(job.results))
    sys.exit(status)
"""


@pytest.mark.soak
@pytest.mark.parametrize(("channels", "arrays", "delay"), [(1, 200, 0), (200, 1, 2)], ids=["many arrays", "burst"])
def test_a_job_survives_the_death_of_a_flooded_rank(mpirun, channels, arrays, delay):
    env = FEW_FRAGMENTS | {"TASKGRAPH_FAULTS": "kill rank=1 epoch=3 phase=send"}
    done = mpirun.run(RING, ranks=3, args=[channels, arrays, delay], env=env, ulfm=True)
    assert (done.status, done.stdout) == (0, "[400000.]\n"), done
    assert "takes over" in done.stderr


@pytest.mark.soak
def test_ranks_without_tasks_get_results_of_many_arrays(mpirun):
    done = mpirun.run(RING, ranks=4, args=[1, 200, 0], env=FEW_FRAGMENTS)
    assert (done.status, done.stdout) == (0, "[400000.]\n"), done


@pytest.mark.soak
@pytest.mark.parametrize(("seed", "lookahead"), [(1, 0), (4, 8)])
def test_random_graphs_with_floods_survive_chaos(tmp_path, monkeypatch, seed, lookahead):
    for name, value in (FEW_FRAGMENTS | {"PYTHONPATH": str(RANDOM.parents[2])}).items():
        monkeypatch.setenv(name, value)
    program = [str(RANDOM), "--floods", "--epochs=20", f"--seeds={seed}", f"--lookaheads={lookahead}"]
    chaos = [sys.executable, "-m", "taskgraph", "chaos", "--runs=3", f"--seed={seed}", "--"]
    line = [*chaos, *command(3, program, ulfm=True)]
    done = subprocess.run(line, cwd=tmp_path, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done
    assert "0 wrong, 0 hung" in done.stdout

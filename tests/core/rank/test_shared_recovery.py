"""Jobs whose tasks share state lose ranks and hosts, move, stop and resume, and end as if they had not."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.helpers import scripts

MODEL = Path(__file__).parents[2] / "programs" / "shared_model.py"
BENCHMARK = Path(__file__).parents[3] / "benchmarks" / "cluster_state.py"
EPOCHS = 14
HOSTS = {"TASKGRAPH_RANKS_PER_HOST": "2"}


def in_one_process(epochs=EPOCHS):
    return subprocess.run([sys.executable, MODEL, str(epochs)], capture_output=True, text=True, timeout=60).stdout


@pytest.mark.soak_except(0)
@pytest.mark.parametrize(
    ("faults", "placement"),
    [
        ("kill rank=1 epoch=3+ phase=snapshot.middle; kill-host host=1 epoch=9+ phase=snapshot.middle", "buddy"),
        ("stop rank=1 epoch=3+ phase=snapshot.middle; kill-host host=2 epoch=7+ phase=replicate.arrived", "buddy"),
        ("kill-host host=0 epoch=5+ phase=snapshot.middle", "dedicated"),
    ],
)
def test_a_graph_survives_deaths_while_its_shared_state_is_written(mpirun, faults, placement):
    env = HOSTS | {"TASKGRAPH_FAULTS": faults, "TASKGRAPH_PLACEMENT": placement}
    done = mpirun.run(MODEL, ranks=6, args=[EPOCHS], env=env, ulfm=True, timeout_s=120)
    assert done.stderr.count("fault injected") == len(faults.split(";")), done
    assert (done.status, done.stdout) == (0, in_one_process()), done


@pytest.mark.soak
def test_a_graph_with_shared_state_runs_ahead_and_loses_a_host(mpirun):
    env = HOSTS | {"TASKGRAPH_FAULTS": "kill-host host=1 epoch=20+ phase=snapshot.middle", "TASKGRAPH_LOOKAHEAD": "4"}
    done = mpirun.run(MODEL, ranks=6, args=[40], env=env, ulfm=True, timeout_s=120)
    assert "fault injected" in done.stderr, done
    assert (done.status, done.stdout) == (0, in_one_process(40)), done


@pytest.mark.soak
def test_tasks_with_shared_state_move_to_other_hosts(mpirun):
    env = {"TASKGRAPH_RANKS_PER_HOST": "1", "TASKGRAPH_BALANCE": "1"}
    done = mpirun.run(MODEL, ranks=4, args=[50, "ms=200"], env=env, ulfm=True, timeout_s=120)
    assert "tasks move" in done.stderr, done
    assert (done.status, done.stdout) == (0, in_one_process(50)), done


def test_a_graph_resumes_from_a_checkpoint_of_shared_state(mpirun, tmp_path):
    env = HOSTS | {"TASKGRAPH_CHECKPOINT": str(tmp_path), "TASKGRAPH_CHECKPOINT_EVERY": "4"}
    failed = mpirun.run(MODEL, ranks=4, args=[EPOCHS], env=env | {"TASKGRAPH_FAULTS": "raise rank=1 epoch=9"})
    assert failed.status, failed
    done = mpirun.run(MODEL, ranks=4, args=[EPOCHS], env=env)
    assert "checkpoint" in done.stderr, done
    assert (done.status, done.stdout) == (0, in_one_process()), done


DDP = """
    import zlib
    import torch, torch.distributed as dist

    width = int(os.environ["WIDTH"])
    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    layers = torch.nn.Sequential(torch.nn.Linear(width, width), torch.nn.BatchNorm1d(width))
    model = torch.nn.parallel.DistributedDataParallel(layers)
    optimizer = torch.optim.AdamW(model.parameters())
    for step in tg.steps(12):
        if step % 3 == 0:
            optimizer.zero_grad()
        if step % 3 < 2:  # the gradients of the ranks differ
            with model.no_sync():
                model(torch.randn(4, width)).square().sum().backward()
        else:
            model(torch.randn(4, width)).square().sum().backward()
            optimizer.step()
        stop_at(7, step)
    say([zlib.crc32(one.numpy()) for one in model.state_dict().values()])
    dist.destroy_process_group()
"""


@pytest.mark.soak_except(0)
@pytest.mark.torch
@pytest.mark.parametrize(
    ("width", "faults"),
    [(64, "kill-host host=1 step=5+ phase=snapshot.middle"), (2100, "kill-host host=1 step=7+ phase=snapshot.middle")],
)
def test_ddp_survives_the_loss_of_a_host_while_it_writes_its_model(tmp_path, width, faults):
    pytest.importorskip("torch")
    options = {"flags": ["--torch"], "ranks_per_host": 1, "backups": 1, "env": {"WIDTH": str(width)}}
    script = scripts.write(tmp_path, DDP)
    plain = scripts.twin(tmp_path / "plain", DDP, flags=["--torch"], env=options["env"])
    done = scripts.run(script, faults=faults, **options)
    assert re.search(r"goes on at step [1-9]", done.stderr), done
    assert (done.status, done.stdout) == (0, plain.stdout), done


@pytest.mark.torch
@pytest.mark.soak
def test_ddp_with_a_large_model_stops_and_resumes(tmp_path):
    pytest.importorskip("torch")
    options = {"ranks": 2, "flags": ["--torch"], "env": {"WIDTH": "2100"}}
    script = scripts.write(tmp_path, DDP)
    plain = scripts.twin(tmp_path / "plain", DDP, flags=["--torch"], env=options["env"])
    _, resumed = scripts.stopped_and_resumed(script, **options)
    assert "goes on at step" in resumed.stderr, resumed
    assert resumed.stdout == plain.stdout, resumed


@pytest.mark.torch
@pytest.mark.soak
def test_ddp_goes_on_behind_earlier_loops_whose_last_states_lie_in_shared_memory(tmp_path):
    pytest.importorskip("torch")
    source = """
        import zlib
        import torch, torch.distributed as dist

        dist.init_process_group("gloo")
        torch.manual_seed(dist.get_rank())
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1500, 1500))
        optimizer = torch.optim.AdamW(model.parameters())

        def train():
            optimizer.zero_grad()
            model(torch.randn(4, 1500)).square().sum().backward()
            optimizer.step()
            return zlib.crc32(model.module.weight.detach().numpy())

        for step in tg.steps(3):
            last = train()
        first = zlib.crc32(model.module.weight.detach().numpy())
        for step in tg.steps(9):
            last = train()
            if step == 3:
                break
        second = zlib.crc32(model.module.weight.detach().numpy())
        for epoch in tg.steps(3):
            for batch in tg.steps(4):
                last = train()
                if (epoch, batch) == (2, 3):
                    die_once()
        say(first, second, last, step)
        dist.destroy_process_group()
    """
    options = {"flags": ["--torch"], "checkpoint": "saved"}
    plain = scripts.twin(tmp_path / "plain", source, flags=["--torch"])
    done = scripts.run(scripts.write(tmp_path / "protected", source), **options)
    assert "goes on at epoch " in done.stderr, done  # a large snapshot is put off until its memory is ready
    assert (done.status, done.stdout) == (0, plain.stdout), done


@pytest.mark.torch
@pytest.mark.soak
def test_under_ddp_a_host_keeps_at_most_four_models_and_sends_none():
    pytest.importorskip("torch")
    done = subprocess.run([sys.executable, BENCHMARK, "ddp"], capture_output=True, text=True, timeout=650)
    assert done.returncode == 0, done.stderr
    counts = json.loads(done.stdout.splitlines()[-1])["ddp"]
    assert counts["copies_in_memory"] <= 4
    assert counts["copies_sent"] <= 0.1

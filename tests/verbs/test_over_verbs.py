"""Jobs on three hosts whose messages go through Soft-RoCE. ``make verbs-test`` runs this within `in_guest.sh`."""

import json
import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from tests.helpers.over_ucx import RING, Network, kill_twice, results
from tests.programs.large_ring import expected

pytestmark = pytest.mark.timeout(1000)

VERBS = Network(
    "verbs",
    options=("--host", "n1:2,n2:1,n3:1"),
    env={name: value for name, value in os.environ.items() if name.startswith("PRTE_")}
    | {
        # Open MPI takes UCX by itself only for Mellanox's driver, and UCX finds TCP faster than RDMA in software.
        "OMPI_MCA_opal_common_ucx_devices": "any",
        "UCX_NET_DEVICES": "mlx5_0:1",
        # All hosts share one slow core.
        "OMPI_MCA_mpi_yield_when_idle": "1",
        "TASKGRAPH_WAITING": "yield",
        "TASKGRAPH_LEASE_S": "15",
        "TASKGRAPH_BACKUPS": "1",
    },
    limit_s=300,
)
QUICK_RETRIES = {"UCX_RC_TIMEOUT": "200ms", "UCX_RC_RETRY_COUNT": "4", "UCX_KEEPALIVE_INTERVAL": "2s"}
SIZE = 50_000
OUTLASTING = ["--size", SIZE, "--epochs", 40, "--sleep", 0.4]  # UCX's default retries end after about ten seconds


def sent_packets():
    return int(Path("/sys/class/infiniband/mlx5_0/ports/1/hw_counters/sent_pkts").read_text())


@pytest.fixture(autouse=True)
def data_go_over_rdma():
    """Each test sends at least 2 MB between hosts, in packets of at most 4 KiB."""
    before = sent_packets()
    yield
    assert sent_packets() - before > 500


@pytest.fixture
def directory(request):
    """Return a directory that all hosts see."""
    (path := Path("/srv", str(abs(hash(request.node.name))))).mkdir()
    return path


@pytest.mark.parametrize(
    ("launcher", "kind", "fault", "env"),
    [
        ("mpirun", "graph", "kill rank=2 epoch=4 phase=send.pending", {}),
        ("taskgraph run", "run", "kill rank=0 step=4", {}),
        ("taskgraph run", "graph", "kill rank=3 epoch=0+ phase=replicate.sent", QUICK_RETRIES),
    ],
)
def test_the_survivors_outlast_the_retries_of_the_network(launcher, kind, fault, env):
    arguments = ["--kind", kind, *OUTLASTING]
    done = VERBS.run(RING, *arguments, launcher=launcher, env=env | {"TASKGRAPH_FAULTS": fault})
    assert done.status == 0 and results(done) == expected(arguments), done
    assert "takes over" in done.stderr and "launching" not in done.stderr, done


def test_a_death_at_the_end_of_a_job_is_survived_and_so_is_one_in_the_next_job():
    arguments, fault = ["--size", SIZE, "--jobs", 2], "kill rank=0 epoch=0+ phase=commit.ending"
    done = VERBS.run(RING, *arguments, env={"TASKGRAPH_FAULTS": fault})
    assert done.status == 0 and results(done) == expected(arguments), done
    assert done.stderr.count("fault injected") == 2, done


@contextmanager
def frozen(host):
    """Stop all processes of a host but its first two, and kill them afterwards. No connection closes meanwhile."""
    first = psutil.Process(int(Path(f"/run/{host}.pid").read_text()))
    own, processes = {first.pid, min(child.pid for child in first.children())}, []
    for process in psutil.process_iter():
        with suppress(OSError, psutil.Error):
            if process.pid not in own and os.path.samefile(f"/proc/{process.pid}/ns/pid", f"/proc/{first.pid}/ns/pid"):
                process.suspend()
                processes.append(process)
    try:
        yield
    finally:
        for process in processes:
            with suppress(psutil.Error):
                process.send_signal(signal.SIGKILL)


def test_a_silent_host_is_survived_and_the_next_job_does_not_ask_it():
    arguments = ["--size", SIZE, "--epochs", 40, "--sleep", 0.05, "--jobs", 2]
    with VERBS.start(RING, *arguments, launcher="taskgraph run") as job:
        job.wait_for_line("^mark 10", VERBS.limit_s)
        with frozen("n3"):
            assert job.wait(VERBS.limit_s), job.stderr
        done = job.finish()
    assert done.status == 0 and results(done) == expected(arguments), done
    assert "its host stopped responding" in done.stderr and "launching" not in done.stderr, done


def test_without_the_option_a_job_keeps_the_network_and_is_relaunched():
    env = {"TASKGRAPH_UCX_RECOVERY": "0", "TASKGRAPH_FAULTS": "kill rank=2 epoch=6"}
    arguments = ["--size", SIZE, "--sleep", 0.4]  # the survivors must not finish before mpirun ends them
    done = VERBS.run(RING, *arguments, launcher="taskgraph run", env=env)
    assert done.status == 0 and results(done) == expected(arguments), done
    assert "relaunch 1 goes on" in done.stderr and "goes on at epoch 0" not in done.stderr, done
    assert "TCP instead of RoCE (mlx5_0)" in done.stderr and "TASKGRAPH_UCX_RECOVERY=1" in done.stderr, done


FORKS = """
import os
import taskgraph
import numpy as np
from mpi4py import MPI

values = np.ones(1_000_000)
MPI.COMM_WORLD.Allreduce(MPI.IN_PLACE, values)
if (child := os.fork()) == 0:
    os._exit(int(values.sum() != 4_000_000))
print("child", os.waitpid(child, 0)[1], flush=True)
MPI.COMM_WORLD.Allreduce(MPI.IN_PLACE, values)
print("parent", values.min(), values.max(), flush=True)
"""


def test_a_forked_child_has_the_memory_that_has_crossed_the_network(directory):
    (directory / "forks.py").write_text(FORKS)
    done = VERBS.run(directory / "forks.py", env={"TASKGRAPH_UCX_RECOVERY": "0"})
    assert sorted(done.stdout.splitlines()) == ["child 0"] * 4 + ["parent 16.0 16.0"] * 4, done


def test_the_doctor_tries_the_option_over_rdma():
    command = [sys.executable, "-m", "taskgraph", "doctor", "--json", *VERBS.options]
    done = subprocess.run(command, env=os.environ | VERBS.env, capture_output=True, text=True, timeout=900, check=False)
    assert done.returncode == 0, done
    summaries = {subject: found["summary"] for subject, found in json.loads(done.stdout)["findings"].items()}
    print(summaries)
    assert summaries["network"].startswith("RDMA over mlx5_0 from n1 to n3")
    assert "survived in place, with RDMA over mlx5_0, and went on for 45 s" in summaries["UCX recovery"]


@pytest.mark.parametrize("seed", range(16))
def test_two_kills_at_random_moments(seed, directory):
    if seed % 4 == 0:
        kill_twice(VERBS, seed, directory, [OUTLASTING], {})
    else:
        kill_twice(VERBS, seed, directory, [["--size", size, "--epochs", 80] for size in (2000, SIZE)], QUICK_RETRIES)

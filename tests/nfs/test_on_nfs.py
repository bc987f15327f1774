"""Each host of the lab is an NFS client with caches of its own. ``make nfs-test`` runs this within User-Mode Linux."""

import re
import sys
import tempfile
import time
from pathlib import Path

import pytest

from tests.cluster.lab import HEAD, ROOT, Lab
from tests.programs.batch import plain

IS_GUEST = "User Mode Linux" in Path("/proc/cpuinfo").read_text()
pytestmark = [
    pytest.mark.skipif(not IS_GUEST, reason="it exports /srv: use 'make nfs-test'"),
    pytest.mark.timeout(1200),
]

PROGRAMS = ROOT / "tests" / "programs" / "batch"
MPIRUN, LIMIT_S = "mpirun --bind-to none", 400
_KEPT = []
SERVER = """
mkdir -p /var/lib/nfs/v4recovery /run/rpcbind
touch /var/lib/nfs/etab /etc/exports
mount -t nfsd nfsd /proc/fs/nfsd
rpcbind
exportfs -o rw,no_subtree_check,fsid=0 '*:/srv'
rpc.mountd
rpc.nfsd --grace-time 10 4
"""


@pytest.fixture(scope="module")
def lab():
    # It is never closed, since the clients would wait for their server forever. The guest powers off instead.
    settings = "KillWait=30", "AuthInfo=cred_expire=30"
    lab = Lab(3, slurmd_timeout_s=100, has_private_tmp=False, settings=settings).__enter__()
    _KEPT.append(lab)
    lab.admin(HEAD, "sh", "-ec", SERVER)
    return lab


@pytest.fixture(scope="module", params=[("3", "head:/srv"), ("4.2", "head:/")], ids=["nfs3", "nfs4"])
def mounted(lab, request):
    version, export = request.param
    for host in lab.names:
        lab.admin(host, "mount", "-t", "nfs", "-o", f"vers={version},nolock", export, "/srv")


@pytest.fixture
def place(mounted):
    directory = Path(tempfile.mkdtemp(dir="/srv"))
    directory.chmod(0o777)
    return directory


class NfsJob:
    def __init__(self, lab, place, hosts, program, *arguments, launcher=MPIRUN, every=100_000):
        self._lab, self._output = lab, lab.directory / f"out-{time.time_ns()}"
        script = self._output.with_suffix(".sh")
        script.write_text(
            f"#!/bin/bash\n{launcher} {sys.executable} {PROGRAMS / program} {' '.join(map(str, arguments))}\n"
        )
        options = {
            "CHECKPOINT": place / "saved",
            "CHECKPOINT_EVERY": every,
            "BACKUPS": 1,
            "LEASE_S": 40,
            "RESUME": "changed",
        }
        env = {f"TASKGRAPH_{name}": value for name, value in options.items()} | {"OMPI_MCA_mpi_yield_when_idle": 1}
        where = f"--nodelist={hosts}", f"--nodes={hosts.count('n')}", "--ntasks-per-node=1", f"--chdir={place}"
        self.number = lab.submit(script, *where, "-o", self._output, env=env)

    def wait(self, line=None):
        """Return the output once it has a line, or the job has ended."""
        for _ in range(LIMIT_S // 2):
            has_ended = self._lab.state(self.number) not in ("PENDING", "RUNNING", "COMPLETING")
            text = self._output.read_text() if self._output.exists() else ""
            if has_ended or line in text.splitlines():
                return text
            time.sleep(2)  # the guest has one slow core
        raise AssertionError(text)


def epochs_in(text):
    return list(map(int, re.findall(r"(?m)^epoch (\d+)$", text)))


def test_the_first_run_of_a_loop_has_checkpoints_although_its_hosts_have_seen_the_directory_absent(lab, place):
    text = NfsJob(lab, place, "n1,n2", "as_steps.py", 6, 500, every=2).wait()
    assert set(re.findall(r"result \d.*", text)) == plain.results(6, count=2) and "NO CHECKPOINT" not in text, text
    assert len(list(place.glob("saved/*/*/manifest"))) >= 2, text


def test_a_second_run_is_refused_and_a_cancelled_one_is_rescued_and_resumed_on_other_hosts(lab, place):
    first = NfsJob(lab, place, "n1,n2", "as_graph.py", 10_000, 500)
    assert "epoch 4" in (text := first.wait("epoch 4")), text
    assert "end that run first" in NfsJob(lab, place, "n3", "as_graph.py", 10_000, 500, launcher="").wait()
    lab.run(HEAD, "scancel", first.number)
    last = epochs_in(first.wait())[-1]
    text = NfsJob(lab, place, "n2,n3", "as_graph.py", last + 5, 0).wait()
    assert epochs_in(text)[0] >= last - 1, first.wait() + text
    assert set(re.findall(r"result \d.*", text)) == plain.results(last + 5), text

"""``taskgraph doctor`` on three hosts: when all is well, and with each thing that it warns of."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from batch import assert_nothing_left
from changes import changed, with_fabric
from lab import ROOT

DOCTOR = [sys.executable, "-m", "taskgraph", "doctor"]
THREE = ("--nodes=3", "--ntasks-per-node=2")

pytestmark = pytest.mark.site(has_private_tmp=False)  # these tests look at the memory of the hosts


def problems(text):
    findings = json.JSONDecoder().raw_decode(text[text.index("{") :])[0]["findings"]
    found = [(subject, problem) for subject, one in findings.items() for problem in one["problems"]]
    assert all(problem["remedy"] for _, problem in found)
    return "\n".join(f"{subject} {problem['level']}: {problem['what']}" for subject, problem in found)


def alone(lab, *words, before="", **env):
    """Run the doctor on the first host, outside of Slurm, and return its status and the problems."""
    command = ["unshare", "--mount", "sh", "-ec", f'{before}\nexec "$@"', "sh", *DOCTOR, "--json", *words]
    command = lab.command("n1", command, {"PYTHONPATH": str(ROOT), **env}, as_root=True)
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, stdin=subprocess.DEVNULL)
    assert done.stdout, done
    return done.returncode, problems(done.stdout)


def test_a_healthy_allocation_gets_a_line_for_each_subject_and_no_warning(lab, submit):
    job = submit([*DOCTOR, "--checkpoint", str(lab.directory / "for-doctor")], *THREE)
    assert job.finish() == "COMPLETED", job.text()
    lines = job.text().splitlines()
    assert [line.split()[0] for line in lines] == ["MPI", "hosts", "network", "memory", "etcd", "checkpoints"], lines
    assert "survived a killed rank in place" in lines[0] and "n1, n2, n3, with 6 slots, from Slurm" in lines[1]
    assert "TCP over" in lines[2] and "from n1 to n3" in lines[2] and "3 of 3 hosts see it" in lines[5]
    assert_nothing_left(lab, lab.names)


def test_what_is_wrong_with_some_hosts_is_named(lab, submit):
    limited = ["sh", "-c", 'ulimit -S -n 900; ulimit -S -l 4096; exec "$@"', "sh"]
    with (
        with_fabric(lab),
        changed(lab, "n2", "mount -t tmpfs -o size=400m tmpfs /dev/shm", "umount -l /dev/shm"),
        changed(lab, "n3", "mkdir -p /run/systemd/seats", "rm -r /run/systemd"),
    ):
        job = submit([*limited, *DOCTOR, "--json", "--ulfm", "--checkpoint", "/tmp/for-doctor"], *THREE)
        assert job.finish() == "FAILED", job.text()
    lab.admin("n1", "rm", "-rf", "/tmp/for-doctor")
    found = problems(job.text())
    for said in [
        "network warning: messages are sent over TCP, although Omni-Path (hfi1_0) is available",
        "memory warning: n2: only ",
        "memory warning: n3: systemd empties /dev/shm",
        "a rank may open only 900 files",
        "memory warning: n1: the limit on locked memory is too low",
        "checkpoints error: n2, n3: files written by the first host are not visible there",
        "checkpoints warning: it is in memory",
    ]:
        assert said in found


def test_a_silent_host_a_directory_on_disk_and_a_job_that_fails_are_named(lab):
    ssh = ["--host", "n1,n2", "--prtemca", "plm_ssh_agent", lab.serve_ssh()]
    status, found = alone(lab, *ssh, TASKGRAPH_DIRECTORY=str(lab.directory), TASKGRAPH_ETCD="127.0.0.1:9")
    assert status == 1
    for said in ["hosts warning: n2: no answer", "is not in memory", "did not survive"]:
        assert said in found


def test_a_missing_etcd_a_launcher_that_fails_and_a_place_that_cannot_be_written_are_named(lab):
    etcd = shutil.which("etcd") or Path(sys.executable).with_name("etcd")
    words = ["--checkpoint", "/proc/kept", "--no-such-option"]
    status, found = alone(lab, *words, before=f"mount --bind /dev/null {etcd}")
    assert status == 1
    for said in ["MPI error: cannot start a job", "etcd error: etcd is not installed", "it cannot be written"]:
        assert said in found

"""Judge the facts: one line for each subject, and a remedy with each warning."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from taskgraph.cli.doctor.facts import Facts, HostFacts
from taskgraph.spelling import size

FEW_BYTES = 1 << 30
FEW_FILES = 1024
_IN_MEMORY = ("tmpfs", "ramfs")
_UNKNOWN = "not tested, because no job could be run"


class Problem(NamedTuple):
    """Something to mend. With an ``"error"`` no job can run, or survive."""

    level: Literal["warning", "error"]
    what: str
    remedy: str


@dataclass(frozen=True, slots=True)
class Finding:
    """What the doctor says of one subject."""

    subject: str
    summary: str
    problems: list[Problem]


def judge(facts: Facts) -> list[Finding]:
    """Return a finding for each subject."""
    subjects = {
        "MPI": _mpi,
        "hosts": _hosts,
        "network": _network,
        "memory": _memory,
        "etcd": _etcd,
        "checkpoints": _checkpoints,
    }
    findings = []
    for subject, examine in subjects.items():
        summary, *problems = examine(facts)
        findings.append(Finding(subject, str(summary), [one for one in problems if isinstance(one, Problem)]))
    return findings


Said = Iterator[str | Problem]
"""A summary, and then the problems."""


def _mpi(facts: Facts) -> Said:
    if facts.mpi_problem:
        yield facts.mpi or "none"
        remedy = "load the module of your MPI, and install taskgraph under the same path on all hosts"
        yield Problem("error", f"cannot start a job: {facts.mpi_problem}", remedy)
    elif facts.etcd_problem:
        yield f"{facts.mpi}; recovery was not tested, because etcd is unavailable"
    elif facts.survival_problem:
        yield facts.mpi
        remedy = "fix the reported cause, or try --no-ulfm, which relaunches a job whenever a rank dies"
        yield Problem("error", f"the test job did not survive a killed rank: {facts.survival_problem}", remedy)
    else:
        how = f"by relaunching ({facts.without_ulfm})" if facts.without_ulfm else "in place"
        yield f"{facts.mpi}; the test job survived a killed rank {how}"


def _hosts(facts: Facts) -> Said:
    slots = sum(facts.slots.values())
    yield f"{_few(list(facts.slots))}, with {slots} slot{'s' * (slots != 1)}, from {facts.origin}"
    if facts.silent:
        remedy = (
            "remove it from the host list, or check that its slurmd is running or that 'ssh HOST true' works without "
            "a password"
        )
        yield Problem("warning", f"{_few(facts.silent)}: no answer", remedy)


def _network(facts: Facts) -> Said:
    link = facts.link
    if link is None:
        yield _UNKNOWN
        return
    devices = sorted({device for host in facts.hosts for device in host.devices})
    is_local = len(set(link.hosts)) == 1
    direct = "shared memory" if is_local else ", ".join(devices) or "a network that bypasses the kernel"
    way = f"TCP over {link.interface}" if link.interface else direct
    where = f"within {link.hosts[0]}" if is_local else f"from {link.hosts[0]} to {link.hosts[1]}"
    yield f"{way} {where}: {1e6 * link.latency_s:.1f} us, {link.bytes_per_s / 1e9:.2f} GB/s"
    if link.interface and devices and not is_local:
        remedy = "use the MPI of the cluster, which was built for that network, and do not pass --ulfm"
        yield Problem("warning", f"messages are sent over TCP, although {devices[0]} is available", remedy)


def _memory(facts: Facts) -> Said:
    if not facts.hosts:
        yield _UNKNOWN
        return
    least = min(facts.hosts, key=lambda host: host.free_bytes)
    files = min((host.open_files for host in facts.hosts if host.open_files is not None), default="any number of")
    yield f"{size(least.free_bytes)} free in {least.directory}; {files} open files"
    elsewhere = "set TASKGRAPH_DIRECTORY to another directory in memory"
    for hosts in _where(facts, lambda host: host.free_bytes < FEW_BYTES):
        what = f"{hosts}: only {size(least.free_bytes)} are free, and snapshots need three times the size of the state"
        yield Problem("warning", what, f"enlarge it (mount -o remount,size=, docker --shm-size=), or {elsewhere}")
    for hosts in _where(facts, lambda host: host.filesystem not in _IN_MEMORY):
        yield Problem("warning", f"{hosts}: {least.directory} is not in memory, so snapshots are slow", elsewhere)
    for hosts in _where(facts, lambda host: host.is_emptied_at_logout):
        remedy = (
            "ask your administrator for RemoveIPC=no in logind.conf, run 'loginctl enable-linger' there, or "
            f"{elsewhere}"
        )
        yield Problem("warning", f"{hosts}: systemd empties /dev/shm when your last login there ends", remedy)
    for hosts in _where(facts, lambda host: host.open_files is not None and host.open_files < FEW_FILES):
        yield Problem(
            "warning",
            f"{hosts}: a rank may open only {files} files",
            f"run 'ulimit -n {FEW_FILES}' before starting the job",
        )
    for hosts in _where(facts, lambda host: bool(host.devices) and (host.locked_bytes or FEW_BYTES) < FEW_BYTES):
        remedy = "run 'ulimit -l unlimited' before starting the job, or ask your administrator to raise the limit"
        yield Problem("warning", f"{hosts}: the limit on locked memory is too low for the fast network", remedy)


def _etcd(facts: Facts) -> Said:
    yield facts.etcd or "none"
    if facts.etcd_problem:
        remedy = "run 'taskgraph get-etcd', or set TASKGRAPH_ETCD to a running etcd"
        yield Problem("error", facts.etcd_problem, remedy)


def _checkpoints(facts: Facts) -> Said:
    shared = "choose a location that all hosts share, such as a directory of the parallel filesystem"
    if facts.checkpoint is None:
        yield "none"
        yield Problem(
            "warning", "a job would lose all its work at a time limit", "set TASKGRAPH_CHECKPOINT, or --checkpoint"
        )
    elif facts.checkpoint_problem:
        yield facts.checkpoint
        yield Problem("error", f"it cannot be written: {facts.checkpoint_problem}", "choose a writable location")
    else:
        seeing = sum(not host.checkpoint_problem for host in facts.hosts)
        yield f"{facts.checkpoint} can be written, and {seeing} of {len(facts.hosts)} hosts see it"
        for hosts in _where(facts, lambda host: bool(host.checkpoint_problem)):
            yield Problem("error", f"{hosts}: files written by the first host are not visible there", shared)
        if facts.checkpoint_filesystem in _IN_MEMORY:
            yield Problem("warning", "it is in memory, and is lost with its host", shared)


def _where(facts: Facts, holds: Callable[[HostFacts], bool]) -> Iterator[str]:
    """Yield the names of the hosts for which something holds, if there are any."""
    if names := [host.name for host in facts.hosts if holds(host)]:
        yield _few(names)


def _few(names: Sequence[str]) -> str:
    return (", ".join(names[:4]) or "none") + (f" and {len(names) - 4} more" if names[4:] else "")

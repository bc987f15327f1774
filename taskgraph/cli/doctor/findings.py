"""Judge the facts: one line for each subject, and a remedy with each warning."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Literal, NamedTuple

from taskgraph.cli.doctor.facts import Facts, HostFacts, KilledJob, NetworkLink, UcxTrial
from taskgraph.config import variable_of
from taskgraph.core.system.survival import UCX_ADVICE
from taskgraph.spelling import size

FEW_BYTES = 1 << 30
FEW_FILES = 1024
SLOWER = 1.25
"""``ucx_recovery`` is not recommended if it slows messages down by more than this factor."""
_IN_MEMORY = ("tmpfs", "ramfs")
_OPTION = variable_of("ucx_recovery")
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
    subjects: dict[str, Callable[[Facts], Said]] = {
        "MPI": _mpi,
        "hosts": _hosts,
        "network": _network,
        **({} if facts.ucx is None else {"UCX recovery": partial(_ucx, facts.ucx)}),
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
        relaunch = "" if facts.without_ulfm else ", or try --no-ulfm, which relaunches a job whenever a rank dies"
        remedy = f"fix the reported cause{relaunch}"
        yield Problem("error", f"the test job did not survive a killed rank: {facts.survival_problem}", remedy)
    elif facts.killed is not None and not facts.killed.relaunch:
        yield f"{facts.mpi}; the test job survived a killed rank {_in_place(facts.killed, facts)}"
    else:
        because = f" ({facts.without_ulfm.removesuffix(f'. {UCX_ADVICE}')})" if facts.without_ulfm else ""
        yield f"{facts.mpi}; the test job survived a killed rank by relaunching{because}"
        if facts.killed is not None and not facts.without_ulfm:
            remedy = "start your jobs with 'taskgraph run', which relaunches them"
            yield Problem("warning", f"it should have recovered in place: {facts.killed.relaunch}", remedy)
    # https://github.com/open-mpi/ompi/issues/12979
    if (version := re.match(r"Open MPI 5\.0\.(\d+)", facts.mpi)) and int(version[1]) < 11:
        what = "this version can hang when many ranks of a host send to one of them"
        yield Problem("warning", what, "use Open MPI 5.0.11 or later")


def _in_place(killed: KilledJob, facts: Facts) -> str:
    lasted = f", and went on for {killed.lasted_s:.0f} s" if killed.lasted_s else ""
    return f"in place, with {_way(killed, is_local=len(facts.hosts) == 1)}{lasted}"


def _way(seen: NetworkLink | KilledJob, *, is_local: bool) -> str:
    """Name the transport. IP over InfiniBand shows in both kinds of counter, so the kernel's come first."""
    if seen.interface:
        return f"TCP over {seen.interface}"
    if seen.rdma_device:
        return f"RDMA over {seen.rdma_device}"
    return "shared memory" if is_local else "a network that bypasses the kernel"


def _ucx(trial: UcxTrial, facts: Facts) -> Said:
    ratios = _slowdowns(trial)
    speed = f"short messages take {ratios[0]:.2f} and long ones {ratios[1]:.2f} times as long" if ratios else ""
    if trial.killed.problem or trial.killed.relaunch:
        objection = f"the test job did not recover in place: {trial.killed.problem or trial.killed.relaunch}"
    elif not ratios:
        objection = "the speeds could not be compared, because a test job has failed"
    elif max(ratios) > SLOWER:
        objection = f"a killed rank was survived {_in_place(trial.killed, facts)}, but {speed}"
    elif any(map(_locks_little, facts.hosts)):
        objection = "the limit on locked memory is too low"
    else:
        verdict = "it is on, and works" if trial.is_set else f"recommended: set {_OPTION}=1"
        yield f"{verdict}. A killed rank was survived {_in_place(trial.killed, facts)}; {speed}"
        return
    yield "it is on" if trial.is_set else f"not recommended: {objection}"
    if trial.is_set:
        yield Problem("warning", objection, f"set {_OPTION}=0, and start your jobs with 'taskgraph run'")


def _slowdowns(trial: UcxTrial) -> tuple[float, float] | None:
    """Return how many times as long short and long messages take with the option, on the link where that is worst."""
    if not (trial.plain and trial.tolerant):
        return None
    pairs = list(zip(trial.plain, trial.tolerant, strict=True))
    short = max(tolerant.latency_s / plain.latency_s for plain, tolerant in pairs)
    return short, max(plain.bytes_per_s / tolerant.bytes_per_s for plain, tolerant in pairs)


def _locks_little(host: HostFacts) -> bool:
    return bool(host.devices) and host.locked_bytes is not None and host.locked_bytes < FEW_BYTES


def _hosts(facts: Facts) -> Said:
    slots = sum(facts.slots.values())
    yield f"{_few(list(facts.slots))}, with {slots} slot{'s' if slots != 1 else ''}, from {facts.origin}"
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
    way = _way(link, is_local=is_local)
    where = f"within {link.hosts[0]}" if is_local else f"from {link.hosts[0]} to {link.hosts[1]}"
    ratios = " and ".join(f"{one.channel_s / one.mpi4py_s:.1f} for {size(one.nbytes)}" for one in facts.channel)
    channel = f"; time of a channel over that of mpi4py: {ratios}" if ratios else ""
    yield f"{way} {where}: {1e6 * link.latency_s:.1f} us, {link.bytes_per_s / 1e9:.2f} GB/s{channel}"
    if link.interface and devices and not is_local:
        remedy = "use the MPI of the cluster, which was built for that network"
        if not facts.without_ulfm:
            remedy += ", and do not pass --ulfm"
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
    for hosts in _where(facts, _locks_little):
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
        yield "the working directory of each job; pass --checkpoint to test a place"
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

"""Take over the snapshots that earlier attempts of a supervised job left on this host.

Two rules make this safe. First, all ranks and keepers of the earlier attempts on this host are killed before their
snapshots are read, so that no process still writes to them. Second, if the takeover is interrupted at any point, the
next attempt must be able to repeat it. The snapshots are therefore moved with one atomic rename, and the old directory
is removed last.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import time
from collections.abc import Iterator
from pathlib import Path

from taskgraph.core.engine.host.keeper_spec import KeeperSpec
from taskgraph.core.engine.host.left_snapshots import RescueOrder, newest_epoch, read_snapshots, recorded_commit
from taskgraph.core.engine.host.roster import close_roster
from taskgraph.core.engine.host.stale_runs import remove_left_by_launcher
from taskgraph.core.engine.keeper.etcd_keeping import EtcdKeeping
from taskgraph.core.engine.keeper.guard import find_keepers
from taskgraph.core.protocol.inventory import NO_COMMIT, CommitPoint
from taskgraph.core.protocol.resume_after_relaunch import InheritedSnapshots
from taskgraph.core.snapshots.commit_record import CommitRecords
from taskgraph.core.system.files import write_process
from taskgraph.core.system.host_directory import HostDir, machine
from taskgraph.core.system.processes import Process, alive, kill, kill_group
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.core.system.user_directory import shared_memory, user_files
from taskgraph.errors import TaskgraphError, UsageError
from taskgraph.ids import Host

log = logging.getLogger(__name__)

_KILL_S = 10.0
"""How long to wait for killed processes to end, in seconds."""
_UNLOCK_S = 2.0
"""How long to wait for a killed keeper's lock on etcd's data to be released, in seconds."""


def all_directories(base: Path) -> Iterator[tuple[HostDir, KeeperSpec]]:
    """Yield the directories of all jobs of this user on this machine."""
    for path in user_files(base):
        if re.fullmatch(r".+-[0-9a-f]{8}-\d+", path.name):
            with contextlib.suppress(UsageError, OSError, ValueError, KeyError, TypeError):
                directory = HostDir.open(path)
                spec = KeeperSpec.decode(directory.spec.read_text(encoding="utf-8"))
                if _was_made_here(directory):
                    yield directory, spec


def directories(base: Path, supervisor_id: str) -> Iterator[tuple[HostDir, KeeperSpec]]:
    """Yield the directories of all jobs of a supervisor on this machine, the oldest attempt first."""
    found = [
        (spec.attempt.number, directory, spec)
        for directory, spec in all_directories(base)
        if spec.attempt is not None and spec.attempt.supervisor_id == supervisor_id
    ]
    for _, directory, spec in sorted(found, key=lambda item: item[0]):
        yield directory, spec


def _was_made_here(directory: HostDir) -> bool:
    """Return True if a directory was made on this machine since its last boot: machines may share a filesystem."""
    return directory.owner.read_text(encoding="utf-8").split("\n", 1)[1] == machine()


def end_all(directory: HostDir) -> None:
    """Kill the keeper and the ranks of a directory, and wait until they are gone. The keeper's etcd ends with it.

    Raises
    ------
    TaskgraphError
        A process is still alive after 10 s.
    """
    files = set()
    processes = find_keepers(directory)
    with contextlib.suppress(FileNotFoundError):
        for entry in close_roster(directory):
            processes += [] if entry.left else [entry.process]
            files |= set(entry.files)
    for process in processes:
        if kill(process):
            log.info("killed %s, which was left over from an earlier attempt", process)
        kill_group(process)
    _wait_for_end(processes)
    remove_left_by_launcher(files)


def _wait_for_end(processes: list[Process]) -> None:
    deadline = time.monotonic() + _KILL_S
    while any(map(alive, processes)):
        if time.monotonic() > deadline:
            left = ", ".join(map(str, filter(alive, processes)))
            raise TaskgraphError(f"{left} of an earlier attempt cannot be killed: still alive after {_KILL_S:.0f} s")
        time.sleep(0.002)


def remove(directory: HostDir) -> None:
    """Remove a host directory and its etcd data. All processes that used the directory must have ended."""
    data = directory.etcd_data()
    deadline = time.monotonic() + _UNLOCK_S
    EtcdKeeping(data).end()
    while data.exists() and time.monotonic() < deadline:  # the kernel may still hold the lock of the killed keeper
        time.sleep(0.01)
        EtcdKeeping(data).end()
    directory.remove()


def remove_cancelled(host: Host, attempt: SupervisedAttempt) -> None:
    """Remove this host's leftovers from a launch with the same attempt number that was cancelled before it began."""
    for directory, spec in directories(shared_memory(), attempt.supervisor_id):
        if spec.host == host and spec.attempt == attempt:
            end_all(directory)
            remove(directory)


def remove_of_other_ranks(host: Host, attempt: SupervisedAttempt, ranks: int) -> None:
    """Remove the snapshots of `taskgraph.steps` attempts that had a different number of ranks than `ranks`.

    Their state has been saved in a checkpoint.
    """
    for directory, spec in directories(shared_memory(), attempt.supervisor_id):
        if spec.host == host and not spec.needs.recovers_in_place and spec.job_ranks != ranks:
            end_all(directory)
            remove(directory)


def remove_of_job(host: Host, attempt: SupervisedAttempt) -> None:
    """Remove the snapshots that earlier attempts left under this job's number, because they belong to another job."""
    for directory, spec in directories(shared_memory(), attempt.supervisor_id):
        if (
            spec.host == host
            and spec.attempt is not None
            and spec.attempt.job == attempt.job
            and spec.attempt != attempt
        ):
            end_all(directory)
            remove(directory)


def inherit(directory: HostDir, host: Host, attempt: SupervisedAttempt) -> InheritedSnapshots | None:
    """Take over the snapshots that earlier attempts of a run left on this host. Return None if there are none.

    Parameters
    ----------
    directory
        The directory of this attempt, which has no slots yet. The inherited slots are moved into it.
    """
    commit_point, entered, found = NO_COMMIT, -1, False
    others = [
        old
        for old, spec in directories(directory.base, attempt.supervisor_id)
        if spec.host == host and spec.attempt is not None and spec.attempt.job == attempt.job
        if old.path != directory.path
    ]
    for old in others:
        # Become the owner of the old directory. Without a live owner, it could be removed as stale.
        with contextlib.suppress(OSError):
            write_process(old.owner, Process.current(), machine())
        end_all(old)
    for old in reversed(others):  # newest first, since that attempt has inherited the slots of the older ones
        commit_point = max(commit_point, recorded_commit(old))
        entered = max(entered, newest_epoch(old))
        found = _move(old.slots, directory.slots) or found
        _move(old.path / "faults", directory.path / "faults")
    has_any = found or commit_point != NO_COMMIT
    inherited = read_snapshots(directory, attempt.number, commit_point, entered) if has_any else None
    for old in others:
        remove(old)
    return inherited


def held_here(attempt: SupervisedAttempt) -> list[tuple[HostDir, RescueOrder]]:
    """Return the directories on this machine from which the program's last job can be rescued, with their orders."""
    found = [one for one in directories(shared_memory(), attempt.supervisor_id) if one[0].slots.exists()]
    jobs = {spec.attempt_id: spec.attempt.job for _, spec in found if spec.attempt is not None}
    last = [directory for directory, spec in found if jobs[spec.attempt_id] == max(jobs.values())]
    return [(one, order) for one in last if (order := RescueOrder.found_in(one)) and not one.over.exists()]


def pass_on(directory: HostDir, commit_point: CommitPoint) -> None:
    """Record the newest commit of earlier attempts in the commit records of this one."""
    commits = CommitRecords.open(directory.commits)
    commits.line(0).record(*commit_point)
    commits.close()


def _move(old: Path, new: Path) -> bool:
    try:
        os.rename(old, new)
    except OSError:  # it does not exist, or was moved before
        return False
    return True

"""Refuse large state whose snapshots would not fit on a host, before the kernel kills a rank for lack of memory."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from taskgraph import thresholds
from taskgraph.core.protocol.memory import Room
from taskgraph.core.protocol.snapshot_plan import SLOTS
from taskgraph.core.snapshots.slot_file import free_bytes
from taskgraph.core.system.files import write_atomically
from taskgraph.core.system.memory import available_memory
from taskgraph.core.tasks.framework import NoSnapshotMemory
from taskgraph.errors import UsageError
from taskgraph.ids import TaskId
from taskgraph.spelling import size

_ELSE = (
    "set TASKGRAPH_DIRECTORY to a local disk, pass snapshots='disk', backups=0 or checkpoint=False, run fewer tasks on "
    "each host, or exclude data that the program can recompute (tg.scratch)"
)

_WITH_BACKUP = 2 * SLOTS + 1
"""The snapshots of a loop's task that a host keeps: its own, as many of another host, and one for a checkpoint."""

_PER_RANK, _USABLE = 24 << 20, 0.97
"""The bytes that a rank allocates for itself once it runs, and the fraction of free memory that we count on."""


def room_of_host(directory: Path, ranks: int, ranks_of_machine: int) -> Room:
    """Return the space that a host with `ranks` ranks has for its tasks. Call this before any task is built.

    Slots that an earlier attempt has left count as free. Hosts on one machine share its space in proportion to their
    ranks.
    """
    used, shares_memory, share = _used(directory), _is_in_memory(directory), ranks / ranks_of_machine
    memory = int(_USABLE * share * available_memory()) + used * shares_memory - ranks * _PER_RANK
    return Room(memory, int(share * free_bytes(directory)) + used, shares_memory)


def claim_space(directory: Path, task: TaskId, nbytes: int, copies: int, *, is_certain: bool = True) -> None:
    """Claim slot space for `copies` snapshots of a task. Raises UsageError if all claims together do not fit.

    Uncertain claims are added up separately, so that they take no space from the certain ones.
    """
    used = _used(directory)
    if is_certain:
        note_size(directory, task, nbytes)
    claims = _share(directory, "claim" if is_certain else "guess", task, nbytes * copies)
    if lack := _lack(directory, sum(claims), used, used + available_memory()):
        raise _refusal(task, nbytes, copies, claims, lack)


def claim_space_to_resume(directory: Path, task: TaskId, nbytes: int, unmade: int) -> None:
    """Claim space for two snapshots before a checkpoint is read. The variables will need `unmade` more bytes.

    Other tasks may already be reading their checkpoints, so use the most free memory that any of them has seen.
    """
    used = _used(directory)
    memory = _memory_to_resume(directory, task, used, unmade)
    note_size(directory, task, nbytes)
    claims = _share(directory, "claim", task, 2 * nbytes)
    if lack := _lack(directory, sum(claims), used, memory):
        raise _refusal(task, nbytes, 2, claims, lack)


def note_size(directory: Path, task: TaskId, nbytes: int) -> None:
    """Tell `lack_for_backups` the size of a task's state."""
    _share(directory, "backed", task, nbytes * _WITH_BACKUP)


def lack_for_backups(directory: Path) -> str:
    """Return why the states that have been claimed do not fit with one backup each, or an empty string if they do."""
    if not (needed := sum(_shared(directory, "backed"))):
        return ""
    used = _used(directory)
    lack = _lack(directory, needed, used, used + available_memory()).removesuffix(f", {_ELSE}")
    return lack and f"a host would need {size(needed)} for snapshots, but {lack}"


def _memory_to_resume(directory: Path, who: TaskId | str, used: int, unmade: int) -> int:
    memory = max(_share(directory, "found", who, used + available_memory()))
    return memory - sum(_share(directory, "unmade", who, unmade))


def claim_shared_space(directory: Path, nbytes: int, copies: int) -> None:
    """Like `claim_space`, for the state that all tasks share, which is counted only once."""
    used = _used(directory)
    _claim_shared(directory, nbytes, copies, used, used + available_memory())


def claim_shared_space_to_resume(directory: Path, task: TaskId, nbytes: int) -> None:
    """Like `claim_space_to_resume`, for shared state. Each task first reads that into its own memory."""
    used = _used(directory)
    _claim_shared(directory, nbytes, 2, used, _memory_to_resume(directory, f"shared-{task}", used, nbytes))


def _claim_shared(directory: Path, nbytes: int, copies: int, used: int, memory: int) -> None:
    _share(directory, "backed", "shared", nbytes * (SLOTS + 1))
    claims = _share(directory, "claim", "shared", nbytes * copies)
    if lack := _lack(directory, sum(claims), used, memory):
        others = f", and {size(sum(claims))} with the rest of their state" if len(claims) > 1 else ""
        raise UsageError(
            f"the state that all tasks share takes {size(nbytes)}. This host needs {size(nbytes * copies)} for "
            f"{copies} snapshots of it{others}, but {lack}"
        )


class MemoryBesideDisk(NoSnapshotMemory):
    """The `SnapshotMemory` of a loop whose snapshots are on disk.

    Such a loop has no slots, but it copies its state once at a restore and at its end. The end may be days away, so
    check at the start that the copy will fit.
    """

    def __init__(self, directory: Path, task: TaskId) -> None:
        self._directory, self._task = directory, task
        self._most_free = 0

    def claim(self, nbytes: int, copies: int, *, is_certain: bool) -> None:
        """Raise `UsageError` unless the host has room for one copy, beside those of its other tasks."""
        # Use the most free memory that this task has seen, or a task that already has its copy would count twice.
        self._most_free = max(self._most_free, available_memory())
        self._claim("claim" if is_certain else "guess", nbytes, self._most_free)

    def claim_to_resume(self, nbytes: int, *, has_variables: bool) -> None:
        """Like `claim`, before a checkpoint is read."""
        if nbytes > thresholds.LARGE_STATE:
            self._most_free = _memory_to_resume(self._directory, self._task, 0, 0 if has_variables else nbytes)
            self._claim("claim", nbytes, self._most_free)

    def _claim(self, name: str, nbytes: int, memory: int) -> None:
        if (needed := sum(_share(self._directory, name, self._task, nbytes))) > memory:
            raise UsageError(
                f"the state of task {self._task} takes {size(nbytes)}. This host needs {size(needed)} more, since a "
                f"loop on disk copies its state when it ends or resumes, but {_left(memory)}, run fewer tasks on each "
                "host, or exclude data that the program can recompute (tg.scratch)"
            )


def check_shared_space(directory: Path, nbytes: int) -> None:
    """Raise `UsageError` unless a slot for shared state fits."""
    if lack := _lack(directory, nbytes, 0, available_memory()):
        raise UsageError(f"each of the two or three snapshots of shared state needs {size(nbytes)}, but {lack}")


def check_space(directory: Path, task: TaskId, nbytes: int, used: int) -> None:
    """Raise `UsageError` unless a slot of `nbytes` bytes fits. `used` of these bytes are already allocated."""
    if lack := _lack(directory, nbytes, used, used + available_memory()):
        raise UsageError(f"each of the two or three snapshots of task {task} needs {size(nbytes)}, but {lack}")


def _refusal(task: TaskId, nbytes: int, copies: int, claims: list[int], lack: str) -> UsageError:
    others = f", and {size(sum(claims))} with those of its other tasks" if len(claims) > 1 else ""
    return UsageError(
        f"the state of task {task} takes {size(nbytes)}. This host needs {size(nbytes * copies)} for {copies} "
        f"snapshots of it{others}, but {lack}"
    )


def _share(directory: Path, name: str, task: TaskId | str, number: int) -> list[int]:
    """Publish a number to the other tasks of the host. Return the numbers that all tasks have published so far."""
    write_atomically(directory / f"{name}-{task}", str(number))
    return _shared(directory, name)


def _shared(directory: Path, name: str) -> list[int]:
    return [int(path.read_text(encoding="utf-8")) for path in directory.glob(f"{name}-*")]


def _used(directory: Path) -> int:
    return sum(512 * path.stat().st_blocks for path in directory.glob("slots-*"))


def _lack(directory: Path, nbytes: int, used: int, memory: int) -> str:
    """Return what is too small and what to do, or an empty string if `nbytes` fit. `memory` includes `used`."""
    if nbytes > (room := used + free_bytes(directory)):
        total = shutil.disk_usage(directory).total
        return (
            f"{_mount_of(directory)} has room for {size(max(room, 0))} of its {size(total)}: "
            f"enlarge it (docker run --shm-size, mount -o remount,size=), {_ELSE}"
        )
    if _is_in_memory(directory) and nbytes > memory:
        return f"{_left(memory)}, {_ELSE}"
    return ""


def _left(memory: int) -> str:
    return (
        f"only {size(max(memory, 0))} of the job's memory are left: ask for more (sbatch --mem, the limit of the "
        "container)"
    )


def _mount_of(directory: Path) -> Path:
    return next(path for path in (directory, *directory.parents) if os.path.ismount(path))


def _is_in_memory(directory: Path) -> bool:
    mounts = (line.split() for line in Path("/proc/self/mounts").read_text(errors="replace").splitlines())
    return {place: kind for _, place, kind, *_ in mounts}.get(str(_mount_of(directory.resolve()))) in ("tmpfs", "ramfs")

"""Write the files of a process's tasks, so that what several tasks have in common is written once.

The large tasks of a group tell each other the digests of their pieces, and each writes its share of the common ones
(`checkpoint_blocks.shares_of`). The digests travel in *notes*, so that a host asks the store only a few times:

1. Each process leaves a note in the memory of its host. The last one to do so speaks for the host.
2. The speaker leaves the note of the host in the store.
3. The first host with a large task reads all these, and replaces its own by the note of the whole group.
4. Each speaker passes that on to its host.

A note is named after its first task, and lists the small tasks too. So a reader knows which note comes next.

A task that does not hear from all others in time writes all of its state. That is always right: whoever counts on it
finds more than it needs.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TypeAlias

from taskgraph.core.checkpoints.blocks import (
    PIECE_BYTES,
    BlockIndex,
    BlockPiece,
    KnownBlocks,
    Memory,
    holders_of,
    shares_of,
)
from taskgraph.core.checkpoints.file import WAITING, Head
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.protocol.checkpoints import Name
from taskgraph.core.system.files import write_atomically
from taskgraph.data_classes import NamedTuple
from taskgraph.ids import TaskId

GROUP = 64
"""The number of consecutive tasks that share their pieces."""
PATIENCE_S = 5.0
_IN_MEMORY, _LEADING, _FOLLOWING = (0.005, 1.2), (0.03, 1.5), (0.3, 2.0)
"""The first pause of a process that waits for a note, in seconds, and the factor by which each further one grows."""

Note: TypeAlias = dict[TaskId, bytes]
"""The digests of the pieces of some tasks of one group. A small task has none."""


class TaskFile(NamedTuple):
    """What `CheckpointStore.write_task` needs for one file. Without `may_share` it counts as a small task."""

    head: Head
    parts: Sequence[Memory]
    is_good: Callable[[], bool]
    may_share: bool = True


class Neighbors(NamedTuple):
    """The tasks whose files the processes of this host write, and a directory in which these can meet."""

    tasks: Collection[TaskId]
    directory: Path


def write_tasks(
    store: CheckpointStore,
    name: Name,
    files: Sequence[TaskFile],
    base: Name | None,
    neighbors: Neighbors | None = None,
    known: KnownBlocks | None = None,
) -> bool:
    """Write some files of a checkpoint. Return False as soon as one of them is no longer good.

    Without `neighbors` this process speaks for itself. `known` gains the parts of the large files.
    """
    known = {} if known is None else known
    began = time.monotonic()
    large = {file.head.task: _cut(file, known) for file in files if file.may_share and _is_large(file.head)}
    own: dict[range, Note] = {}
    for head, *_ in files:
        first, pieces = head.task // GROUP * GROUP, large[head.task][1] if head.task in large else []
        group = range(first, min(first + GROUP, head.num_tasks))
        own.setdefault(group, {})[head.task] = b"".join(one.digest for one in pieces)
    deadline = time.monotonic() + PATIENCE_S + 3 * (time.monotonic() - began)
    exchange = _Exchange(store, name, neighbors, lambda: time.monotonic() < deadline and files[0].is_good())
    holders = {group.start: holders_of(note) for group, note in exchange.run(own).items()}
    for head, parts, is_good, _ in files:
        blocks, pieces = large.get(head.task, (None, []))
        shares = shares_of(head.task, pieces, holders[head.task // GROUP * GROUP])
        if not store.write_task(replace(head, shares=shares), parts, is_good, base, blocks):
            return False
    return True


def _is_large(head: Head) -> bool:
    return head.num_tasks > 1 and sum(head.lengths) >= PIECE_BYTES


def _cut(file: TaskFile, known: KnownBlocks) -> tuple[BlockIndex, list[BlockPiece]]:
    blocks = BlockIndex(file.parts, known)
    # The last checkpoint of a job has no waiting calls, and may replace files that had them.
    return blocks, [one for one in blocks.pieces() if file.head.parts[one.part] != WAITING]


class _Exchange:
    """The part of one process in the exchange of notes. An empty note stands for one that has not come."""

    def __init__(
        self, store: CheckpointStore, name: Name, neighbors: Neighbors | None, is_patient: Callable[[], bool]
    ) -> None:
        self._store, self._name, self._neighbors, self._is_patient = store, name, neighbors, is_patient

    def run(self, own: dict[range, Note]) -> dict[range, Note]:
        """Return the notes of whole groups, given those of this process. It tells all before it waits for any."""
        of_host = {group: self._tell(group, note) for group, note in own.items()}
        return {group: self._hear(group, own[group], of_host[group]) for group in sorted(own, key=min)}

    def _tell(self, group: range, own: Note) -> Note:
        """Leave the notes that others wait for. Return that of the host, if this process speaks for it."""
        of_host = dict(own)
        if self._neighbors is not None and len(own) < len(group):
            if self._on_host(f"group-{group.start}"):  # the same files are written once more
                return {}
            self._leave_on_host(str(min(own)), own)
            for task in group:
                if task in self._neighbors.tasks and task not in of_host:
                    if not (note := self._on_host(str(task))):
                        return {}
                    of_host |= note
        if len(of_host) < len(group) and not (group.start in of_host and any(of_host.values())):
            self._leave_in_store(min(of_host), of_host)
        return of_host

    def _hear(self, group: range, own: Note, of_host: Note) -> Note:
        if len(own) == len(group):
            return own
        if not any((of_host or own).values()):
            return {}
        if not of_host:
            return self._wait(lambda _: self._on_host(f"group-{group.start}"), *_IN_MEMORY)
        whole = self._gather(group, of_host)
        self._leave_on_host(f"group-{group.start}", whole)
        return whole

    def _gather(self, group: range, of_host: Note) -> Note:
        """Return the note of a group. This host puts it together if all before it have only small tasks."""
        heard: Note = {}
        leads = False
        if group.start not in of_host:  # a look that comes too early costs the store two operations for each host
            time.sleep(_FOLLOWING[0])
        for task in (task for task in group if task not in heard):
            leads = leads or task in of_host
            pauses = _LEADING if leads else _FOLLOWING
            note = of_host if task in of_host else self._wait(partial(self._in_store, group, task, leads), *pauses)
            if not note:
                return {}
            heard |= note
        if leads and len(heard) > len(of_host):
            self._leave_in_store(min(of_host), heard)
        return heard

    def _wait(self, look: Callable[[bool], Note], pause_s: float, growth: float) -> Note:
        """Look for a note until it is there. `look` is told whether it has missed it before."""
        note = look(False)
        while not note and self._is_patient():
            time.sleep(pause_s)
            note, pause_s = look(True), min(growth * pause_s, 1.0)
        return note

    def _leave_on_host(self, key: str, note: Note) -> None:
        if self._neighbors is not None:
            with contextlib.suppress(OSError):  # the memory is full
                write_atomically(self._neighbors.directory / f"digests-{key}", self._encode(note))

    def _on_host(self, key: str) -> Note:
        assert self._neighbors is not None
        try:
            return self._decode((self._neighbors.directory / f"digests-{key}").read_bytes())
        except OSError:
            return {}

    def _leave_in_store(self, first: TaskId, note: Note) -> None:
        self._store.announce(self._name, first, self._encode(note).encode())

    def _in_store(self, group: range, first: TaskId, leads: bool, is_again: bool) -> Note:
        note = self._decode(self._store.announced(self._name, first, is_again=is_again))
        return note if leads or not any(note.values()) or len(note) == len(group) else {}

    def _encode(self, note: Note) -> str:
        return json.dumps([str(self._name), {task: digests.hex() for task, digests in note.items()}])

    def _decode(self, text: bytes) -> Note:
        try:
            name, tasks = json.loads(text)
        except ValueError:  # it is being written
            return {}
        return {int(task): bytes.fromhex(tasks[task]) for task in tasks} if name == str(self._name) else {}

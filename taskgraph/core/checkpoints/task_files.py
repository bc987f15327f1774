"""Write the snapshots of this rank's tasks to checkpoint files, and read the files back into arrays."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from taskgraph import thresholds, trace
from taskgraph.core.checkpoints.blocks import Memory
from taskgraph.core.checkpoints.descriptions import TaskDescription, encode_descriptions, kept_descriptions
from taskgraph.core.checkpoints.file import LOOP, OBJECTS, WAITING, Head, Part, describe, memory_of, parts_of_file
from taskgraph.core.checkpoints.loan import Loan
from taskgraph.core.checkpoints.reading import read_summary
from taskgraph.core.checkpoints.sharing import Neighbors, TaskFile, write_tasks
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.protocol.attempts import generations_before
from taskgraph.core.protocol.checkpoints import Manifest, Name, template_of
from taskgraph.core.protocol.inventory import SnapshotId
from taskgraph.core.protocol.shared_pieces import Digest
from taskgraph.core.replicas import HandedOver
from taskgraph.core.snapshots.notes import committed_called_of
from taskgraph.core.snapshots.pieces import StoredPiece
from taskgraph.core.snapshots.records import STORED_TASKS, RecordFiles
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.snapshots.shared_parts import contents_of
from taskgraph.core.snapshots.slot_file import Form
from taskgraph.core.snapshots.slots import Refusal, SlotDir
from taskgraph.core.system.once import shared_logger
from taskgraph.core.tasks.callbacks import ALL_CALLED, CallbackProgress
from taskgraph.core.tasks.framework import ATTRIBUTES, Saved, SavedParts
from taskgraph.core.tasks.on_commit import CALLS
from taskgraph.errors import CheckpointDamaged, CheckpointError, UsageError
from taskgraph.ids import Epoch, TaskId

log = shared_logger(__name__)


class TaskFiles:
    """Writes and reads the checkpoint files of this rank's tasks.

    Parameters
    ----------
    num_tasks
        Number of tasks in the job.

    Attributes
    ----------
    handed_over
        The snapshots that a relaunch has brought from other hosts, while they are in no slot yet.
    is_needed
        Returns True while this rank has yet to write the snapshots that its host holds back.
    before_write
        Called before the files of a checkpoint are written.
    called
        See `CheckpointReader`.
    """

    def __init__(self, store: CheckpointStore, slots: SlotDir, num_tasks: int, *, accepts_edits: bool = False) -> None:
        self.store = store
        self._slots = slots
        self._num_tasks = num_tasks
        self._records, self._recorded = RecordFiles(slots.path), set[tuple[Name, TaskId]]()
        self._declared: dict[TaskId, TaskDescription] = {}
        self._kept: dict[tuple[TaskId, int], TaskDescription] = {}
        self._blocks_of_pieces: dict[Digest, list[bytes]] = {}
        self.handed_over: Mapping[TaskId, HandedOver] = {}
        self.is_needed: Callable[[], bool] = bool
        self._reader = CheckpointReader(store, num_tasks, accepts_edits=accepts_edits)
        self.before_write: list[Callable[[], None]] = []
        self.called, self.url = self._reader.called, store.url

    def declare(self, replica: Replica) -> None:
        """Remember the names and types of a task's protected state: its snapshots do not contain them."""
        self._declared[replica.id] = TaskDescription.of(replica)

    def describe(self, tasks: Iterable[TaskId]) -> bytes:
        """Return the encoded descriptions of tasks that have been declared."""
        return encode_descriptions(self._declared[task] for task in tasks)

    def _description(self, task: TaskId, form: int) -> TaskDescription:
        """Return the description that fits a snapshot. Here `init` may have failed, or protected other state."""
        declared = self._declared.get(task)
        if declared is not None and declared.form == form:
            return declared
        if form == Form.of({CALLS: None}).digest:  # no part has a name, as in a loop
            return TaskDescription(task, form)
        if (task, form) not in self._kept:
            self._kept = kept_descriptions(self._slots.path)
        if (task, form) not in self._kept:
            raise CheckpointError(f"this host does not know the names of the state of task {task}")
        return self._kept[task, form]

    def prepare(self, name: Name) -> None:
        """Get ready to write files of a checkpoint."""
        for prepare in self.before_write:
            prepare()
        self.store.expect(name)

    def are_whole(self, boundary: Epoch, tasks: Iterable[TaskId]) -> bool:
        """Return True if the host has a complete snapshot of each task at a boundary."""
        return all(task in self.handed_over or self._slots.find(task, boundary) is not None for task in tasks)

    def write(
        self,
        name: Name,
        tasks: Iterable[TaskId],
        may_go_on: Callable[[], bool],
        *,
        base: Name | None = None,
        final: bool = False,
        of_host: Collection[TaskId] = (),
    ) -> bool:
        """Write the snapshots of tasks into a checkpoint. Called only by the checkpoint thread.

        Parameters
        ----------
        may_go_on
            Returns False once the files are no longer needed. Called repeatedly while they are written.
        base
            The checkpoint that the files may build on (`CheckpointStore.write_task`).
        final
            True if the job has ended in this state, so that ``committed`` has been called for all its epochs.
        of_host
            The tasks that all ranks of this host write now. Empty: this process is on its own.

        Returns
        -------
        bool
            False if a snapshot does not exist, or was freed while it was read.

        Raises
        ------
        CheckpointError
            A file could not be written.
        """
        files, tasks = [], list(tasks)
        pieces: dict[Digest, StoredPiece] = {}
        for task in tasks:
            if not may_go_on() or (file := self._file(name, task, may_go_on, final, pieces)) is None:
                return False
            files.append(file)
        ids = {digest: id(piece.memory) for digest, piece in pieces.items()}
        known = {ids[digest]: blocks for digest, blocks in self._blocks_of_pieces.items() if digest in ids}
        neighbors = Neighbors(of_host, self._slots.path) if of_host else None
        is_written = write_tasks(self.store, name, files, base, neighbors, known)
        if is_written:  # or else a piece may have been overwritten while it was hashed
            self._blocks_of_pieces = {digest: known[key] for digest, key in ids.items() if key in known}
            self.add_records(name, tasks[:0] if final else tasks)
        return is_written

    def add_records(self, name: Name, tasks: Iterable[TaskId]) -> None:
        """Copy the records of the epoch after a checkpoint into it, as far as this host has them yet."""
        for task in (task for task in tasks if task < STORED_TASKS and (name, task) not in self._recorded):
            held = self._slots.find(task, name.boundary)
            if record := self._records.read(SnapshotId(task, name.boundary, (held or name).generation)):
                self.store.add_record(name, task, record)
                self._recorded = {(name, task), *(one for one in self._recorded if one[0] == name)}

    def write_lent(self, loan: Loan, of_host: Collection[TaskId]) -> None:
        """Write the files of tasks from their live state, like `write`. Each file is whole, and has no base."""

        def is_good() -> bool:
            trace.reached("snapshot.writing")
            return loan.is_good()

        self.prepare(loan.name)
        files = [
            TaskFile(
                *self._content(loan.name, self._declared[task], lent.parts, lent.committed_called, 0, False),
                is_good,
                may_share=lent.has_shared,  # the job would wait while its hosts compare their digests in vain
            )
            for task, lent in loan.tasks.items()
        ]
        write_tasks(self.store, loan.name, files, None, Neighbors(of_host, self._slots.path))
        trace.reached("snapshot.written")

    def mark_called(self, name: Name, task: TaskId) -> None:
        """See `CheckpointStore.mark_called`."""
        self.store.mark_called(name, task)

    def _file(
        self, name: Name, task: TaskId, may_go_on: Callable[[], bool], final: bool, pieces: dict[Digest, StoredPiece]
    ) -> TaskFile | None:
        if (handed := self.handed_over.get(task)) is not None and not generations_before(name.generation):
            description = self._description(task, handed.form)
            return TaskFile(
                *self._content(name, description, handed.parts, handed.committed_called, 0, final), may_go_on
            )
        slots = self._slots
        held = slots.find(task, name.boundary)  # of any generation: an earlier one wrote the snapshots resumed from
        found = Refusal.GONE if held is None else contents_of(slots, held, pieces)
        if found is Refusal.DAMAGED:
            raise CheckpointError(f"the snapshot of task {task} in shared memory does not match its checksum")
        if held is None or isinstance(found, Refusal):
            return None
        description, made = self._description(task, held.form), slots.table.calls_done(held.slot)
        head, contents = self._content(name, description, found.parts, committed_called_of(held.note), made, final)
        # A complete slot is never written to. So if it is still complete after the read, the verified data was read.
        return TaskFile(head, contents, lambda: may_go_on() and found.are_valid(slots))

    def _content(
        self,
        name: Name,
        description: TaskDescription,
        parts: Sequence[Memory],
        delivered: Epoch,
        made: int,
        final: bool,
    ) -> tuple[Head, list[Memory]]:
        kept, contents = parts_of_file(description.parts, parts, final=final)
        head = Head(
            job=self.store.job,
            num_tasks=self._num_tasks,
            task=description.task,
            boundary=name.boundary,
            run=name.run,
            generation=name.generation,
            delivered=name.boundary if final else delivered,
            made=made,
            parts=kept,
            lengths=tuple(map(len, contents)),
            began=description.began,
        )
        return head, contents

    def restore(self, name: Name, replica: Replica) -> Epoch:
        """Restore a task from a checkpoint, like `CheckpointReader`."""
        return self._reader.restore(name, replica)


class CheckpointReader:
    """Restores the tasks of a job from the files of checkpoints.

    Attributes
    ----------
    called
        What this process has passed to `CheckpointStore.mark_called`, or is about to.
    """

    def __init__(self, store: CheckpointStore, num_tasks: int, *, accepts_edits: bool = False) -> None:
        self._accepts_edits = accepts_edits
        self._store = store
        self._num_tasks = num_tasks
        self._manifest: Manifest | None = None
        self._report: Callable[[], None] | None = None
        self.called: set[tuple[Name, TaskId]] = set()

    def restore(self, name: Name, replica: Replica) -> Epoch:
        """Restore a task from a checkpoint. Return the epoch up to which ``committed`` had been called.

        Raises
        ------
        CheckpointError
            The checkpoint cannot be read.
        UsageError
            The task protects other state than the checkpoint contains.
        """
        committed_called = self._restore(name, replica)
        if not replica.calls and not replica.overrides_committed:
            return committed_called
        is_marked = (name, replica.id) in self.called
        called = ALL_CALLED if is_marked else self._store.patiently(lambda: self._store.called(name, replica.id))
        replica.calls.forget(called.calls)
        return max(committed_called, min(called.committed, name.boundary))

    def _restore(self, name: Name, replica: Replica) -> Epoch:
        if replica.read_checkpoint is not None:
            return replica.read_checkpoint(replica, self._store, self._store.patiently(lambda: self._manifest_of(name)))
        head, strings, replica = self._store.patiently(partial(self._read, name, replica))
        if WAITING not in head.parts:
            strings.insert(len(replica.state) - len(replica.arrays), bytearray())
        elif head.task != replica.id:  # the rank that has the number of this file makes its calls
            strings[len(replica.state) - len(replica.arrays)] = bytearray()
        replica.load(strings, head.made, from_file=True)
        report, self._report = self._report, None
        if report is not None:
            report()
        return head.delivered

    def _manifest_of(self, name: Name) -> Manifest:
        if self._manifest is None or self._manifest.name != name:
            self._manifest = self._store.manifest(name)
        if self._manifest is None:
            raise CheckpointDamaged(f"{self._store.url}: checkpoint {name} no longer has a manifest")
        return self._manifest

    def _read(self, name: Name, replica: Replica) -> tuple[Head, list[bytearray], Replica]:
        """Fill the arrays of a task. Return the head of its file, the other parts, and the replica that takes them."""
        manifest = self._manifest_of(name)
        with self._store.open_task(manifest, template_of(replica.id, manifest.num_tasks)) as reader:
            head = reader.head
            # A second attempt to read must not compare again: it may find some arrays filled.
            if head.began and self._report is None and replica.compare_beginning is not None:
                self._report = replica.compare_beginning(dict(head.began))
            if replica.in_earlier_form is not None and Part(ATTRIBUTES) not in head.parts:
                arrays_of_file = {part.name: part.empty() for part in head.parts if part.shape is not None}
                replica = replica.in_earlier_form(replica, arrays_of_file)
            elif self._accepts_edits and replica.attributes is not None:
                replica = _with_parts_of(head, replica)
            _compare(name, replica, head)
            if head.num_tasks != self._num_tasks:  # a loop on other ranks reads by itself what it needs
                return head, [reader.read(at) for at, part in enumerate(head.parts) if part == WAITING], replica
            arrays = [memory_of(array) for array in replica.arrays]
            if tuple(array.nbytes for array in arrays) != head.lengths[: len(arrays)]:
                raise CheckpointDamaged("the lengths of its parts do not match its header")
            if replica.framework._parts is not None:
                self._expect(replica.framework._parts, manifest, head)
            strings = [bytearray(length) for length in head.lengths[len(arrays) :]]
            reader.fill([*arrays, *strings])
        return head, strings, replica

    def _expect(self, parts: SavedParts, manifest: Manifest, head: Head) -> None:
        """Tell a loop how much it is about to read, so that it can refuse what the host has no room for."""
        nbytes, shared = sum(head.lengths), 0
        if nbytes > thresholds.LARGE_STATE and parts.shared_memory is not None:
            summary = read_summary(self._store, manifest, head.task)  # by another reader: `fill` reads in sequence
            shared = 0 if summary is None else summary.shared_bytes
            parts.shared_memory.claim_to_resume(shared)
        parts.expect(nbytes - shared)


def record_callbacks(
    store: CheckpointStore, name: Name, progress: CallbackProgress, before_write: Iterable[Callable[[], None]]
) -> None:
    """Record beside a checkpoint how far the callbacks of this process have come, or warn that this has failed.

    `before_write` precedes the files of a checkpoint. It has to cover the output of these callbacks too.
    """
    try:
        of_tasks = progress.by_task()
        for prepare in before_write if of_tasks else ():
            prepare()
        for task, called in of_tasks.items():
            store.mark_called(name, task, called)
    except CheckpointError as error:
        log.warning("%s; the next run may repeat the last calls of on_commit and committed", error)


def _with_parts_of(head: Head, replica: Replica) -> Replica:
    """Return the task with the protected values of a file. It leaves out new ones, and discards those that are gone."""
    named = (part for part in head.parts if part not in (WAITING, LOOP, OBJECTS))
    state = {part.name: _discarding(part) for part in named}
    view = replace(replica, state=state | {name: one for name, one in replica.state.items() if name in state})
    view.calls, view.in_flight, view.log = replica.calls, replica.in_flight, replica.log
    return view


def _discarding(part: Part) -> Any:
    return Saved(bytes, lambda content: None) if part.shape is None else part.empty()


def _compare(name: Name, replica: Replica, head: Head) -> None:
    own = describe(replica.state)
    named = tuple(part for part in head.parts if part not in (WAITING, LOOP, OBJECTS))
    if named == own and (LOOP in head.parts) == (replica.framework._parts is not None):
        return
    differ = [pair for pair in zip(own, named, strict=False) if pair[0] != pair[1]]
    mine, theirs = (
        (part.describe() for part in differ[0])
        if differ
        else (f"{len(own)} parts", f"{len(named) or len(head.parts)} parts")
    )
    raise UsageError(
        f"task {replica.id} protects {mine}, but checkpoint {name} holds {theirs}: "
        "resume with the program that wrote it, or start from scratch with resume='never'"
    )

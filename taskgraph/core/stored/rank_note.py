"""Keep a rank's note on a job up to date in the store.

Only a task's own rank knows which files the task reads and writes, so each rank stores its own `JobNote`. A job may be
interrupted at any time, so each rank rewrites its note with every checkpoint. An empty note is not written.
"""

from __future__ import annotations

import logging
import secrets
import sys
import threading
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from taskgraph.config import Config
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.checkpoints.time_limits import ask
from taskgraph.core.definition import FactSource
from taskgraph.core.protocol.job_facts import JobFacts, JobNote
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.stored import file_notes
from taskgraph.core.system.file_use import FILE_USE, Accesses
from taskgraph.core.system.fingerprints import fingerprints_of
from taskgraph.core.system.libraries import imported_libraries
from taskgraph.errors import TaskgraphError

log = logging.getLogger(__name__)


class RankNote:
    """The note of one rank on one run of a job. The main thread and the checkpoint thread take turns with it.

    Parameters
    ----------
    before
        The driver's file accesses between the program's previous job and this job. None: this is the first job.
    named
        The paths in ``inputs=``. Only the root gets them.
    """

    def __init__(
        self,
        config: Config,
        evidence: FactSource,
        store: CheckpointStore,
        origin: str,
        facts: JobFacts,
        before: Accesses | None,
        named: Collection[str],
    ) -> None:
        self._config, self._evidence, self._store, self._origin, self._facts = config, evidence, store, origin, facts
        self._accesses, self._before = FILE_USE.current, before
        self._name, self._directory = secrets.token_hex(4), file_notes.directory_of(config)
        # A named file that the program writes after the job is an output, unless it was also written for the job.
        self._named = file_notes.regular_inputs(named)
        self._further = evidence.inherit_files() + [path for path in self._named if path in FILE_USE.earlier.written]
        self._logs = file_notes.open_logs()
        self._stored, self._is_final = JobNote(), False
        self._modules, self._code = 0, list[str]()
        self._postponed: list[Callable[[], None]] = []
        self._turn = threading.RLock()

    def postpone(self, write: Callable[[], None]) -> None:
        """Call `write` when the note is next stored."""
        self._postponed.append(write)

    def renew(self) -> None:
        """Store what has been seen so far. Called with each checkpoint."""
        with self._turn:
            if not self._is_final:
                self._put(self._describe(file_notes.HASHED_BY_EACH))

    def finish(self, tasks: Sequence[Replica], status: int) -> None:
        """Store the complete note, before the tasks' ``exit``, which also runs when a job returns its results."""
        config, first = self._config, next((task for task in tasks if task.id == 0), None)
        self._is_final = True
        file_notes.flush_streams()
        note = self._describe(file_notes.HASHED_BY_EACH if first is None else file_notes.HASHED_BY_ONE)
        effects = () if config.needs.saves_process else self._evidence.effects()
        incomparable, unreadable = self._evidence.incomparable(tasks)
        note = replace(note, effects=effects, incomparable=note.incomparable + incomparable, unreadable=unreadable)
        note = replace(note, has_drawn=any(task.attributes is None or task.attributes.has_drawn for task in tasks))
        if first is not None:
            note = replace(note, status=status, libraries=imported_libraries(known=self._facts.libraries))
        try:
            ask(self._store, partial(self._put, note))
        except TaskgraphError as error:  # the final checkpoint will fail too, and say so
            log.debug("the end of the job was not recorded: %s", error)

    def add_log(self, path: str) -> None:
        """Add the file of the job's log, which is written last."""
        note = self._stored
        self._put(replace(note, outputs={**note.outputs, **fingerprints_of([path])}, replaced=note.replaced | {path}))

    def stop(self) -> None:
        """Add the driver's logs of a job that ends unfinished. Its output may have been in a buffer until now."""
        if self._logs and not self._is_final:
            file_notes.flush_streams()
            note = replace(self._stored, updated=self._stored.updated | file_notes.grown(self._logs))
            if note != self._stored:
                with suppress(TaskgraphError):
                    ask(self._store, partial(self._put, note))

    def _describe(self, budget: int) -> JobNote:
        if self._is_final or self._modules != len(sys.modules):  # finding the code takes milliseconds
            self._modules, self._code = len(sys.modules), self._evidence.loaded_code(self._facts)
        note = file_notes.note_of_outputs(self._accesses, self._before)
        note = file_notes.with_inputs(note, self._accesses, [*self._further, *self._code], budget)
        named = fingerprints_of(self._named, budget)
        return replace(note, named=named, updated=note.updated | file_notes.grown(self._logs))

    def _put(self, note: JobNote) -> None:
        with self._turn:  # a renewal may hang while it holds the lock, so the main thread comes here only through `ask`
            for write in self._postponed:
                write()
            self._postponed = []
            if note != self._stored:
                self._store.records.put_note(self._origin, self._name, file_notes.dated(note, self._directory))
                self._stored = note

"""Collect what the results of a job depend on, and find out whether any of it has changed since a stored run.

The root describes the start of a job (`JobFacts`). What the tasks read, write and change during the job is known only
to their ranks, so each rank that has seen any of it leaves a `JobNote` before the tasks exit.
"""

from __future__ import annotations

import hashlib
import logging
import os
import secrets
import sys
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial

from taskgraph.config import Config, array_task, from_environment
from taskgraph.core.checkpoints.candidates import ask
from taskgraph.core.checkpoints.comparison import parameters_of
from taskgraph.core.checkpoints.place import anchored
from taskgraph.core.checkpoints.series import StoreMark, series_mark
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.definition import UserCode
from taskgraph.core.protocol.checkpoints import inputs_of
from taskgraph.core.protocol.job_facts import JobFacts, JobNote
from taskgraph.core.protocol.paths import differing
from taskgraph.core.protocol.stored_jobs import StoredJob
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.system import invocation, slurm
from taskgraph.core.system.file_digests import digests_of_files, has_digest, shown
from taskgraph.core.system.origin import is_of_program
from taskgraph.core.system.surroundings import environment_of, versions
from taskgraph.errors import TaskgraphError
from taskgraph.state import audit, random_state
from taskgraph.state.adapter import load_adapters
from taskgraph.state.attributes import dict_of
from taskgraph.state.program_files import program_files
from taskgraph.state.read_values import ValueReader

log = logging.getLogger(__name__)

_OPTIONS = ("epochs", "random_streams", "threads", "log")
"""The options that change what a job computes or writes, besides its parameters."""


class JobEvidence:
    """The evidence of one run of a job, on one rank.

    Attributes
    ----------
    mark
        The file of the program's series. None: the program is never taken for interrupted.
    """

    def __init__(self, config: Config, code: UserCode) -> None:
        self._config, self._code = config, code
        self.mark: StoreMark | None = None
        if not (config.needs.calls_engine or config.check or invocation.is_interactive()):
            self.mark = series_mark(anchored(str(config.checkpoint), os.getcwd()), _command_id())
        self._id = secrets.token_hex(4)
        self._store: CheckpointStore | None = None
        self._origin, self._facts = "", JobFacts()
        self._before: Mapping[str, object] | None = None
        self._carried: dict[str, str] = {}
        audit.forget_written()

    def facts(self) -> JobFacts:
        """Describe the start of the job."""
        batch_job = slurm.job_id(os.environ) if slurm.in_batch_job(os.environ) else ""
        sources = _sources()
        facts = JobFacts(command=_command(sources), batch_job=batch_job, restarts=slurm.restarts(os.environ))
        if self._config.needs.calls_engine:  # it has rules for edits of its own, and no results to return
            return facts
        surroundings = {f"the version of {name}": version for name, version in versions().items()}
        surroundings |= {f"the option {name}": _digest(getattr(self._config, name)) for name in _OPTIONS}
        surroundings["the working directory"] = _digest(os.getcwd())
        return replace(
            facts,
            values=self._read(complete=True).values,
            surroundings=surroundings,
            sources=_stored(sources),
            files=_stored(digests_of_files(path for path in audit.files_read() if path not in sources)),
        )

    def check_results(self, job: StoredJob, notes: Sequence[JobNote]) -> StoredJob:
        """Add what the files and the notes of a finished job say about its results."""
        if (then := job.manifest.facts) is None:
            return job
        self._carried = {path: digest for note in notes for path, digest in note.files.items()}
        loaded = _stored(_sources())  # this process may have imported a module before its latest edit
        edited = [path for path, digest in then.sources.items() if loaded.get(path, digest) != digest]
        changes = _changed_files(then.sources, edited)
        changes += [f"{name} cannot be compared" for note in notes for name in note.incomparable]
        overwritten = set(audit.files_overwritten())
        for path, size in {path: size for note in notes for path, size in note.written.items()}.items():
            if path in overwritten and _size(path) < size:
                changes.append(f"the program has discarded what it wrote to {shown(path)}")
        if not (statuses := [note.status for note in notes if note.status is not None]):
            changes.append("its end was not recorded")
        return replace(
            job,
            files=tuple(_changed_files({**self._carried, **then.files})),
            changes=(*job.changes, *dict.fromkeys(changes)),
            effects=tuple(dict.fromkeys(name for note in notes for name in note.effects)),
            status=max(statuses, default=0),
        )

    def begin(self, store: CheckpointStore, origin: str, facts: JobFacts, *, is_returned: bool) -> None:
        """Note where the job stores its end. Results that it returns still depend on the files of the earlier run."""
        self._store, self._origin, self._facts = store, origin, facts
        if not is_returned:
            self._carried = {}

    def watch_driver(self) -> None:
        """Take note of the driver's variables, once the tasks have been built. A resume builds them too."""
        if self._before is None:
            self._before = self._state_of_driver()

    def effects(self) -> tuple[str, ...]:
        """Return the variables and generators that have changed since `watch_driver`."""
        return tuple(differing(self._before, self._state_of_driver(), only_common=True)) if self._before else ()

    def record_end(self, tasks: Sequence[Replica], status: int) -> None:
        """Store what this rank has seen of the job, before its tasks exit."""
        if (store := self._store) is None or self._config.needs.calls_engine:
            return
        first = next((task for task in tasks if task.id == 0), None)
        note = replace(self._note(tasks), status=None if first is None else status)
        try:
            if note != JobNote():
                ask(store, partial(store.records.put_note, self._origin, self._id, note))
            if first is not None:
                parameters = parameters_of(self._config.num_tasks, inputs_of(self._config), self._facts, first.began)
                ask(store, partial(store.records.add_to_history, parameters | {"epochs": self._config.epochs or 0}))
        except TaskgraphError as error:  # the final checkpoint will fail too, and say so
            log.debug("the end of the job was not recorded: %s", error)

    def _note(self, tasks: Sequence[Replica]) -> JobNote:
        reader, read = self._read(complete=False), audit.files_read()
        for task in {type(one.task): one.task for one in tasks if is_of_program(type(one.task).__module__)}.values():
            with suppress(Exception):  # the audit reports objects that cannot be read
                for name, value in dict_of(task).items():
                    reader.add(f"self.{name}", value)
        if len(read) >= audit.MOST_FILES:
            reader.incomparable[f"more than {audit.MOST_FILES} files"] = None
        known, written = self._facts.files.keys() | self._facts.sources.keys(), audit.files_written()
        new = [path for path in (*read, *_sources()) if invocation.without_scratch(path) not in known]
        return JobNote(
            files=self._carried | _stored(digests_of_files(path for path in new if path not in written)),
            written={path: size for path in written if (size := _size(path)) > 0},
            effects=() if self._config.needs.saves_process else self.effects(),
            incomparable=tuple(reader.incomparable),
        )

    def _state_of_driver(self) -> dict[str, object]:
        values = {name: value.exact for name, value in self._read(complete=False).values.items()}
        return {**values, **({} if self._config.random_streams else random_state.positions())}

    def _read(self, *, complete: bool) -> ValueReader:
        load_adapters()
        reader = ValueReader(self._code.restored, complete=complete)
        try:
            reader.add_reached(self._code.roots, are_parameters=self._code.has_parameters)
        except Exception as error:  # it meets objects of any library
            reader.incomparable[f"what the tasks read ({type(error).__name__}: {error})"] = None
        return reader


@cache
def _command_id() -> str:
    name = from_environment("name", invocation.inherited_environment())
    command = _command(_sources(), invocation.inherited_environment())
    return _digest((invocation.command_directory(), name, array_task(os.environ), command))


def _command(sources: Iterable[str], environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    variables = {f"the environment variable {name}": one for name, one in environment_of(sources, "", environ).items()}
    return {"the command line": _digest(sys.orig_argv[1:]), **variables}


def _sources() -> dict[str, str]:
    return {one.path: one.digest for one in program_files(with_inputs=False)}


def _stored(digests: Mapping[str, str]) -> dict[str, str]:
    """Name files in the batch job's temporary directory by its variable, since the next batch job has another."""
    return {invocation.without_scratch(path): digest for path, digest in digests.items()}


def _changed_files(digests: Mapping[str, str], known: Collection[str] = ()) -> list[str]:
    changed = (path for path, one in digests.items() if path in known or not has_digest(os.path.expandvars(path), one))
    return [f"{shown(path)} has changed" for path in changed]


def _size(path: str) -> int:
    with suppress(OSError):
        return os.path.getsize(path)
    return 0


def _digest(value: object) -> str:
    return hashlib.blake2b(invocation.without_scratch(ascii(value)).encode(), digest_size=8).hexdigest()

"""Find a finished run for ``resume="idempotent"``, and compare a command with it before its program runs.

An *origin* here is a record of the source, the command and the input files of a run
(`taskgraph.loops.resume.provenance`). The final state of each task of a loop contains one, and ``taskgraph run`` adds
one to the store when the whole command has succeeded.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from taskgraph.config import Config
from taskgraph.core.checkpoints.heartbeat import find_live, first_heartbeat
from taskgraph.core.checkpoints.reading import read_summary
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.checkpoints.time_limits import ask
from taskgraph.core.protocol.checkpoints import Manifest, in_order
from taskgraph.core.protocol.job_facts import JobFacts, JobNote, merged
from taskgraph.core.protocol.older_jobs import filled_origin
from taskgraph.core.protocol.paths import differing
from taskgraph.core.stored.differences import JobDifference, JobPart, Phrase, replaced
from taskgraph.core.stored.job_files import JobFiles, changed_files
from taskgraph.core.system.driver_source import arguments_of
from taskgraph.core.system.file_use import FILE_USE
from taskgraph.core.system.fingerprints import is_unchanged
from taskgraph.core.system.invocation import (
    command_directory,
    inherited_environment,
    moves_since,
    recorded_arguments,
    shown,
    temporary_directories,
    with_moves,
)
from taskgraph.core.system.origin import own_work
from taskgraph.core.system.surroundings import environment_of
from taskgraph.data_classes import dataclass
from taskgraph.ids import TaskId
from taskgraph.texts import shown_change_of_words

Origin = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class FinishedRun:
    """The last run of a job, which has finished. The methods raise `CheckpointError` if the store fails.

    Attributes
    ----------
    manifest
        Its newest checkpoint.
    of_command
        The origin that ``taskgraph run`` has added, with the time of its end in ``"ended"``, or None.
    """

    store: CheckpointStore
    manifest: Manifest
    of_command: Origin | None

    @classmethod
    def find(cls, config: Config) -> FinishedRun | None:
        """Return the last run of a job if it has finished, and no other one is alive."""
        if config.checkpoint is None:
            return None
        store = CheckpointStore(config.checkpoint, config.name, trusting=False, patience_s=config.checkpoint_timeout_s)
        finished = ask(store, store.finished)
        if not finished:
            return None
        found = ask(store, store.survey)
        newest = next(iter(in_order(found.complete, frozenset())), None)
        if newest is None or newest.origin not in finished or found.unfinished({**found.damaged, **found.too_new}):
            return None
        if find_live(store, first_heartbeat("", alone=True)).lives is not None:
            return None
        return cls.of(store, newest)

    @classmethod
    def of(cls, store: CheckpointStore, newest: Manifest) -> FinishedRun:
        """Return the run that has finished with a checkpoint."""
        try:
            of_command = filled_origin(json.loads(ask(store, lambda: store.note_of_finish(newest.origin))))
        except ValueError:  # no supervisor has added an origin
            of_command = None
        return cls(store, newest, of_command)

    def add_origin(self, origin: Origin) -> None:
        """Record that the whole command has succeeded now."""
        note = json.dumps({**origin, "ended": time.time()}).encode()
        ask(self.store, lambda: self.store.finish(self.manifest.origin, note))

    def has_succeeded(self, program: Sequence[str], environ: Mapping[str, str]) -> bool:
        """Return whether this command is the last one of the job's name that has run to its end."""
        if not (origin := self.of_command):
            return False
        return not any(_changes_of_command(origin, program, environ, moves_since(origin["temporary"], environ)))

    def changes(
        self,
        tasks: Sequence[TaskId],
        program: Sequence[str],
        loaded: Mapping[str, Sequence[str]],
        environ: Mapping[str, str],
        *,
        is_steps: bool,
    ) -> list[JobDifference]:
        """Return the differences between a command and this run.

        An input counts only if it was changed after the run had ended, since compiled code or a subprocess of the run
        may have written it. A missing input does not count, since it is usual to clean up after a run.

        Parameters
        ----------
        tasks
            The tasks whose source and input files to compare.
        program, loaded, environ
            The words of the command, the path and digest of those of its modules that are known, and its environment.
        is_steps
            Whether the program uses `taskgraph.steps`. Any other job compares its notes itself, when it starts.
        """
        summaries = [read_summary(self.store, self.manifest, task) for task in tasks]
        origins = [summary.origin for summary in summaries if summary is not None and "source" in summary.origin]
        origins = [*filter(None, [self.of_command]), *origins]
        if not origins:  # a checkpoint of format 2
            return []
        moves = moves_since(origins[0]["temporary"], environ)
        notes = [_as_note(origin, moves) for origin in origins] + (self._notes() if is_steps and 0 in tasks else [])
        files = JobFiles(self.store, notes, JobFacts(), command_directory())
        missing = set(self.missing_outputs() if is_steps and 0 in tasks else ()) - set(origins[0]["missing"])
        edited = (path for origin in origins for path in edited_sources(origin, loaded, moves))
        return [
            *_changes_of_command(origins[0], program, environ, moves),
            *changed_files(JobPart.SOURCES, edited),
            *files.changed_inputs(since=origins[0].get("ended", self.manifest.written)),
            *(JobDifference(JobPart.OUTPUTS, shown(path), Phrase.OUTPUT_MISSING) for path in sorted(missing)),
        ]

    def changes_here(self, tasks: Sequence[TaskId]) -> list[JobDifference]:
        """Return the `changes` of the program with `taskgraph.steps` that this process runs."""
        return self.changes(tasks, sys.orig_argv, FILE_USE.sources(), inherited_environment(), is_steps=True)

    def missing_outputs(self) -> list[str]:
        """Return the files that the run has left, and that are gone. Temporary files may have been on another host."""
        temporary, here = (f"{tempfile.gettempdir()}/", "/dev/shm/", "$"), f"{command_directory()}/"
        outputs = (path for path, fingerprint in merged(self._notes()).outputs.items() if fingerprint)
        lasting = (path for path in outputs if not path.startswith(temporary) or path.startswith(here))
        return [path for path in lasting if not os.path.lexists(path)]

    def _notes(self) -> list[JobNote]:
        return ask(self.store, partial(self.store.records.notes, self.manifest.origin))

    def describe(self) -> str:
        """Return the message for a command that has nothing to do."""
        when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(self.manifest.written))
        return (
            f"job {self.store.job!r} has finished (on {when}) and does not run again: see {self.store.url}. To compute "
            "it anyway, pass resume='auto' or TASKGRAPH_RESUME=auto"
        )


def edited_sources(
    origin: Mapping[str, Any], loaded: Mapping[str, Sequence[str]], moves: Mapping[str, str]
) -> list[str]:
    """Return the paths of an origin's modules that differ: from the `loaded` one of that name, or else on disk."""
    edited = []
    for name, (path, digest) in origin["source"].items():
        path, now = loaded.get(name) or (with_moves(path, moves), None)
        with own_work():
            is_same = is_unchanged(path, digest) if now is None else now == digest
        if not is_same:
            edited.append(path)
    return list(dict.fromkeys(edited))


def describe_command(
    program: Sequence[str], source: Iterable[str], salt: str, environ: Mapping[str, str]
) -> dict[str, Any]:
    """Return the part of an origin that can be compared with a command before its program has run.

    A program may change its directory, its arguments and its environment. This has them as the user gave them.
    """
    launch = {
        "directory": command_directory(),
        "arguments": recorded_arguments(arguments_of(program), temporary_directories(environ)),
        "environment": environment_of(source, salt, environ),
    }
    return {"launch": launch, "temporary": temporary_directories(environ)}


def _as_note(origin: Origin, moves: Mapping[str, str]) -> JobNote:
    """Return the input files of an origin as a note. A run of an early release has no other record of its files."""
    outputs = dict.fromkeys((with_moves(path, moves) for path in origin["written"]), "")
    return JobNote(files={with_moves(path, moves): one for path, one in origin["files"].items()}, outputs=outputs)


def _changes_of_command(
    origin: Origin, program: Sequence[str], environ: Mapping[str, str], moves: Mapping[str, str]
) -> Iterator[JobDifference]:
    launch = origin["launch"]
    if "directory" in launch and with_moves(launch["directory"], moves) != command_directory():
        yield replaced(JobPart.COMMAND, "the working directory", launch["directory"], command_directory())
    before = recorded_arguments(launch["arguments"], origin["temporary"])
    if before != (arguments := recorded_arguments(arguments_of(program), temporary_directories(environ))):
        old, new = shown_change_of_words(before, arguments)
        yield JobDifference(JobPart.COMMAND, "the command line arguments", Phrase.REPLACED_LIST, old=old, new=new)
    now = environment_of([with_moves(path, moves) for path, _ in origin["source"].values()], origin["run"], environ)
    then = launch.get("environment", now)
    for name in sorted(differing(then, now)):
        yield JobDifference(JobPart.COMMAND, f"the environment variable {name}", Phrase.DIFFERS)

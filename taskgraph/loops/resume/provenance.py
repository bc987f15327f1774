"""Record the source and the inputs that a loop program has started from, and find out at a resume what has changed.

Each task's checkpoint contains this record as a JSON object, its *origin*. Later releases must be able to read these
keys:

===============  ========================================================================================
``run``          the id of the run, which its relaunches share. It is also the salt of ``environment``
``syntax``       a digest of the job's function. Earlier releases have ``code`` and ``sets``, of its bytecode
``source``       the path and the digest of each module of the program, by name
``command``      the working directory, followed by the `recorded_arguments`
``files``        the fingerprints of the files that the arguments name, or that were read before the loop
``environment``  digests of the environment variables that the source names
``versions``     the versions of the imported libraries
``launch``       the directory, arguments and environment as the user gave them (`describe_command`)
``temporary``    the batch job's scratch folders, so that paths can be translated to those of the next one
===============  ========================================================================================

`FILE_USE` supplies the files and modules. Early releases stored a `digest_of_file` in place of each fingerprint.
`taskgraph.core.protocol.older_jobs` adds the keys that they lack.

At a resume, each process compares its tasks' origins with its own files and command. The root then combines the
findings into one `Edit` for the whole job (`taskgraph.loops.resume.run_edit`).
"""

from __future__ import annotations

import logging
import os
import secrets
import sys
import types
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from itertools import islice
from typing import Any

from taskgraph.config import Config
from taskgraph.core.definition import Conclude
from taskgraph.core.protocol.paths import differing
from taskgraph.core.protocol.summary import Summary
from taskgraph.core.stored.file_notes import HASHED_BY_EACH
from taskgraph.core.stored.finished_run import describe_command, edited_sources
from taskgraph.core.system.file_use import FILE_USE
from taskgraph.core.system.fingerprints import fingerprints_of, is_unchanged, list_changes
from taskgraph.core.system.invocation import (
    command_directory,
    inherited_environment,
    moves_since,
    recorded_arguments,
    temporary_directories,
    with_moves,
)
from taskgraph.core.system.origin import own_work
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.core.system.surroundings import environment_of, upgrades, versions
from taskgraph.core.tasks.stored_code import is_from_other_python
from taskgraph.core.tasks.syntax import digest_of_code, is_edited
from taskgraph.ids import TaskId
from taskgraph.loops.resume.run_edit import Edit, TaskChanges, TaskFinding, combine
from taskgraph.state.registry.adapter import load_adapters
from taskgraph.state.source import released_digests
from taskgraph.texts import shown_change_of_words

MOST_FILES = 1000
"""The most input files that are compared."""

log = logging.getLogger(__name__)


class Provenance:
    """Describes the source and the inputs of the program in this process, and compares them with a checkpoint.

    Parameters
    ----------
    function
        The function that the job runs.
    arguments
        The arguments of that function. Any string or path among them may name an input file.
    written_by_job
        Selects, from some paths, the files that the job itself has written. Unlike `written`, it may know about writes
        by compiled code.
    """

    def __init__(
        self,
        function: types.FunctionType,
        arguments: Iterable[object],
        config: Config,
        written_by_job: Callable[[Sequence[str]], Container[str]] = lambda paths: (),
    ) -> None:
        self._config, self._written_by_job = config, written_by_job
        attempt = SupervisedAttempt.of(config.supervised)
        self._run = secrets.token_hex(8) if attempt is None else attempt.supervisor_id
        self._code = function.__code__
        # `taskgraph.steps` restores the working directory as state, so its input is where the command was started.
        arguments_given = recorded_arguments(sys.argv[1:], temporary_directories(os.environ))
        self._command = [command_directory() if config.needs.calls_engine else os.getcwd(), *arguments_given]
        self._inputs: dict[str, str] = {}
        self._sources, self._num_modules = FILE_USE.sources(), len(sys.modules)
        named = [*(word.rpartition("=")[2] for word in sys.argv[1:]), *_paths_among(arguments)]
        self._named = self._files(os.path.abspath(name) for name in named if "\0" not in name)
        self._edit = Edit()
        self._times: dict[TaskId, int] = {}

    def describe(self, read: Iterable[str]) -> dict[str, Any]:
        """Return the origin of a task that begins its first loop, given the files that it has read."""
        load_adapters()  # adapters identify the files that a library reads for itself, which are no inputs
        paths, files = self._source_paths(), self._named | self._files([*read, *FILE_USE.inputs()])
        origin: dict[str, Any] = {"run": self._run, "syntax": digest_of_code(self._code), "source": self._sources}
        origin |= {"command": self._command, "files": files}
        origin |= describe_command(sys.orig_argv, paths, self._run, inherited_environment())
        return origin | {"environment": environment_of(paths, self._run), "versions": versions()}

    def _source_paths(self) -> list[str]:
        if len(sys.modules) != self._num_modules:
            self._sources, self._num_modules = FILE_USE.sources(), len(sys.modules)
        return [path for path, _ in self._sources.values()]

    def written(self) -> list[str]:
        """Return the files that this process has overwritten, and that therefore do not count as inputs."""
        return FILE_USE.overwritten()

    def edit_of(self, task: TaskId, time: int) -> Edit:
        """Return how this run differs from the one that saved a task at `time`. For its own snapshots, it does not."""
        return self._edit if self._times.get(task) == time else Edit()

    def compare(self, own: Mapping[TaskId, Summary], conclude: Conclude) -> None:
        """Compare this run with the checkpoint that it resumes from. All processes call this before any task runs.

        Parameters
        ----------
        own
            The summaries of the tasks of this process.

        Raises
        ------
        UsageError
            The job had finished, and cannot go on.
        """
        found_here = [TaskFinding.of(task, one, self._changes(task, one.origin)) for task, one in own.items()]
        self._edit, times_of_all = conclude(found_here, self._conclusion)
        self._times = times_of_all | {one.task: one.time for one in found_here}

    def _conclusion(self, of_ranks: Sequence[Sequence[TaskFinding]]) -> tuple[Edit, dict[TaskId, int]]:
        """On the root, return the edit. If tasks can move between ranks, also return when each one was saved."""
        found = sorted((one for some in of_ranks for one in some), key=lambda one: one.task)
        edit = combine(found, self._config) if found else self._edit
        if edit.is_forced:
            list_changes([*(path for one in found for path in one.changes.sources), *edit.files])
        return edit, {one.task: one.time for one in found} if self._config.needs.recovers_in_place else {}

    # ---- the comparison with one origin ----

    def _changes(self, task: TaskId, origin: Mapping[str, Any]) -> TaskChanges:
        if origin.get("run", self._run) == self._run:  # a relaunch, or a checkpoint without an origin
            return TaskChanges()
        if task == 0 and (upgraded := upgrades(origin["versions"])):
            log.warning("libraries have changed since the checkpoint: %s", "; ".join(upgraded))
        moves = moves_since(origin["temporary"], os.environ) if self._config.needs.calls_engine else {}
        environment = environment_of(self._source_paths(), origin["run"])
        return TaskChanges(
            has_other_code=self._has_other_code(origin),
            sources=edited_sources(origin, self._sources, moves),
            files=self._changed_files(origin["files"], moves),
            command=self._changes_of_command(origin, moves),
            environment=sorted(differing(origin.get("environment", environment), environment)),
        )

    def _has_other_code(self, origin: Mapping[str, Any]) -> bool:
        if "syntax" in origin:
            return is_edited(origin["syntax"], digest_of_code(self._code))
        released = {"code": released_digests.of_function(self._code), "sets": released_digests.sets_in(self._code)}
        return not is_from_other_python() and any(origin.get(key, own) != own for key, own in released.items())

    def _changed_files(self, saved: Mapping[str, str], moves: Mapping[str, str]) -> list[str]:
        now = {path: with_moves(path, moves) for path in saved}
        with own_work():
            changed = [path for path in saved if not is_unchanged(now[path], saved[path], is_copy=now[path] != path)]
        outputs = self._written_by_job(changed) if changed else ()
        return [path for path in changed if path not in outputs]

    def _changes_of_command(self, origin: Mapping[str, Any], moves: Mapping[str, str]) -> list[str]:
        old_directory, (directory, *arguments) = with_moves(origin["command"][0], moves), self._command
        old_arguments = recorded_arguments(origin["command"][1:], origin["temporary"])
        sentences = []
        if old_directory not in (directory, os.getcwd()):  # earlier releases have noted the second
            sentences.append(f"the working directory is {directory} and was {old_directory}")
        if arguments != old_arguments:
            old, new = shown_change_of_words(old_arguments, arguments)
            sentences.append(f"the command line arguments are {new} and were {old}")
        return sentences

    def _files(self, paths: Iterable[str]) -> dict[str, str]:
        """Return the fingerprints of input files. Each is taken once, to describe what the process has read."""
        sources = {path for path, _ in self._sources.values()}
        paths = [path for path in islice(paths, MOST_FILES) if path not in sources]
        with own_work():
            self._inputs |= fingerprints_of((path for path in paths if path not in self._inputs), HASHED_BY_EACH)
        return {path: self._inputs[path] for path in paths if path in self._inputs}


def _paths_among(values: Iterable[object], depth: int = 2) -> Iterable[str]:
    """Yield the strings and paths within some arguments, down to `depth` levels. Any of them may name a file."""
    for value in values:
        if isinstance(value, str | os.PathLike):
            yield os.fsdecode(value)
        elif depth and isinstance(value, list | tuple):
            yield from _paths_among(value[:MOST_FILES], depth - 1)
        elif depth and (isinstance(value, dict) or hasattr(value, "__dict__")):
            yield from _paths_among(list((value if isinstance(value, dict) else vars(value)).values()), depth - 1)

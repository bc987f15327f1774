"""What a run was started from, and how that differs from the run that wrote its checkpoint.

The *source* is the program's own files. An edit of it is meant. The *inputs* are the command line, the working
directory, and the files that the program names or reads before its loop. Other inputs may be another case.
"""

from __future__ import annotations

import logging
import os
import secrets
import sys
import types
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from taskgraph.config import Config
from taskgraph.core.checkpoints.inputs import ARGUMENTS
from taskgraph.core.definition import Conclude
from taskgraph.core.protocol.paths import differing
from taskgraph.core.protocol.summary import Summary
from taskgraph.core.system.driver_source import arguments_of
from taskgraph.core.system.file_digests import digest_of_file, is_same_content, list_changes
from taskgraph.core.system.invocation import (
    command_directory,
    inherited_environment,
    moves_since,
    temporary_directories,
    with_moves,
)
from taskgraph.core.system.origin import own_work, source_files
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.core.system.surroundings import environment_of, upgrades, versions
from taskgraph.errors import UsageError
from taskgraph.ids import TaskId
from taskgraph.state.audit import files_overwritten, files_read
from taskgraph.state.cpython.flow import digest_of_code

MOST_FILES = 1000
"""Only so many input files are compared."""
MOST_LISTING = 3
"""At most so many tasks list what an edit changes: the first of each kind, by the paths of their values."""
_LONG_PARTS = ("source", "files", "versions", "launch")

log = logging.getLogger(__name__)


class Edit(NamedTuple):
    """How a run differs from the one that wrote its checkpoint. It is the same for all tasks.

    Attributes
    ----------
    is_edited
        Whether the source or the inputs differ.
    inputs
        A sentence for each input that differs, if this may be another case.
    files
        The input files that have changed.
    starts_live
        Whether the tasks communicate anew before their first loop, so that they can pass on new values. They cannot if
        one has returned, or if a message has passed from there into a loop.
    listing
        The tasks that list what the edit changes.
    is_extended
        Whether the job had finished, and goes on with more steps.
    is_forced
        Whether the user has said ``resume="changed"``.
    environment
        The environment variables that the program names, and that differ.
    of_other_ranks
        The `Name` of the checkpoint, as a plain tuple, if another number of ranks has written it.
    """

    is_edited: bool = False
    inputs: tuple[str, ...] = ()
    files: tuple[str, ...] = ()
    starts_live: bool = False
    listing: tuple[TaskId, ...] = (0,)
    is_extended: bool = False
    is_forced: bool = False
    environment: tuple[str, ...] = ()
    of_other_ranks: tuple[int, str, int] | None = None


class _Finding(NamedTuple):
    """What a process finds for one of its tasks."""

    task: TaskId
    summary: Summary
    has_other_source: bool
    inputs: list[str]
    files: list[str]
    environment: Sequence[str] = ()
    sources: Sequence[str] = ()


class Provenance:
    """The source and the inputs of the program in this process.

    Parameters
    ----------
    function
        The function that the job runs.
    arguments
        Its arguments. Texts and paths among them may name files.
    written_by_job
        Returns those of some files that the job has written itself. It may know of compiled code, which `written`
        does not.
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
        self._code = digest_of_code(function.__code__)
        # With `taskgraph.steps` a directory that the program has changed into is state, and no input.
        self._command = [command_directory() if config.needs.calls_engine else os.getcwd(), *sys.argv[1:]]
        self._digests: dict[str, str] = {}
        self._modules: dict[str, str] = {}
        self._num_modules = 0
        named = [*(word.rpartition("=")[2] for word in sys.argv[1:]), *_paths_among(arguments)]
        self._named = self._files(os.path.abspath(name) for name in named if "\0" not in name)
        self._source()  # now, before somebody edits the files
        self._edit = Edit()
        self._times: dict[TaskId, int] = {}

    def describe(self, read: Iterable[str]) -> dict[str, Any]:
        """Return the origin of a task that begins its first loop, given the files that it has read."""
        files = self._named | self._files([*read, *files_read()])
        source = {name: [path, self._digest(path)] for name, path in self._source().items()}
        origin = {"run": self._run, "code": self._code, "source": source, "command": self._command, "files": files}
        origin |= describe_command(sys.orig_argv, self._source().values(), self._run, inherited_environment())
        return origin | {"environment": environment_of(self._source().values(), self._run), "versions": versions()}

    def written(self) -> list[str]:
        """Return the files that this process has overwritten. They are no inputs."""
        return files_overwritten()

    def edit_of(self, task: TaskId, time: int) -> Edit:
        """Return how this run differs from the one that saved a state of a task, given when it did so."""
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
        mine = [self._find(task, summary) for task, summary in own.items()]
        self._edit, of_others = conclude(mine, self._conclusion)
        self._times = of_others | _times_of(mine)

    def _conclusion(self, of_ranks: Sequence[Sequence[_Finding]]) -> tuple[Edit, dict[TaskId, int]]:
        """Return the edit, and when those tasks were saved that may come to any rank later."""
        found = sorted((one for some in of_ranks for one in some), key=lambda one: one.task)
        edit = _edit_of(found, self._config) if found else self._edit
        list_changes([*(path for one in found for path in one.sources), *edit.files], "its checkpoint")
        return edit, _times_of(found) if self._config.needs.recovers_in_place else {}

    def _find(self, task: TaskId, summary: Summary) -> _Finding:
        origin = summary.origin
        short = Summary(
            has_returned=summary.has_returned,
            can_go_on=summary.can_go_on,
            origin={name: one for name, one in origin.items() if name not in _LONG_PARTS},
        )
        if origin.get("run", self._run) == self._run:
            return _Finding(task, short, False, [], [])
        modules = self._source()
        moves = moves_since(origin.get("temporary", {}), os.environ) if self._config.needs.calls_engine else {}
        saved = {modules.get(name, with_moves(path, moves)): one for name, (path, one) in origin["source"].items()}
        sources = [path for path, digest in saved.items() if self._digest(path) != digest]
        has_other_source = origin["code"] != self._code or bool(sources)
        place, *words = [with_moves(word, moves) for word in origin["command"]]
        place_now, *words_now = self._command
        is_elsewhere = place not in (place_now, os.getcwd())  # earlier releases have noted the second
        inputs = [f"the working directory is {place_now} and was {place}"] * is_elsewhere
        inputs += [f"the command line arguments are {words_now} and were {words}"] * (words != words_now)
        files = []
        for path, digest in origin["files"].items():
            path_now = with_moves(path, moves)
            if not is_same_content(digest, self._digest(path_now), is_copy=path_now != path):
                files.append(path)
        if files:
            own = self._written_by_job(files)
            files = [path for path in files if path not in own]
        if task == 0 and (upgraded := upgrades(origin.get("versions", {}))):
            log.warning("libraries have changed since the checkpoint: %s", "; ".join(upgraded))
        now = environment_of(modules.values(), origin["run"])
        then = origin.get("environment", now)
        environment = sorted(differing(then, now))
        return _Finding(task, short, has_other_source, inputs, files, environment, sources)

    def _source(self) -> dict[str, str]:
        """Return the files of the program's modules, by their names."""
        if len(sys.modules) != self._num_modules:
            self._num_modules = len(sys.modules)
            for name, path in source_files([name for name in list(sys.modules) if name not in self._modules]):
                self._modules[name] = path
                self._digest(path)
        return self._modules

    def _files(self, paths: Iterable[str]) -> dict[str, str]:
        own = set(self._modules.values())
        found = {path: self._digest(path) for path in list(paths)[:MOST_FILES] if path not in own}
        return {path: digest for path, digest in found.items() if digest}

    def _digest(self, path: str) -> str:
        if path not in self._digests:
            with own_work():
                self._digests[path] = digest_of_file(path)
        return self._digests[path]


def _times_of(found: Iterable[_Finding]) -> dict[TaskId, int]:
    return {one.task: one.summary.origin.get("time", -1) for one in found}


def _edit_of(found: Sequence[_Finding], config: Config) -> Edit:
    origins = [one.summary.origin for one in found]
    written = {path for origin in origins for path in origin.get("written", ())}
    files = tuple(dict.fromkeys(path for one in found for path in one.files if path not in written))
    inputs = (*(f"{path} has changed" for path in files), *dict.fromkeys(text for one in found for text in one.inputs))
    is_edited = bool(inputs) or config.resume == "changed" or any(one.has_other_source for one in found)
    is_extended = all(one.summary.has_returned for one in found)
    if is_extended and not (all(one.summary.can_go_on for one in found) and _add_up(origins, "in_flight_at_end")):
        raise UsageError(
            f"job {config.name!r} has finished, and cannot be extended: to extend it, each task must have run its last "
            "loop to the end, and no message may pass from this loop into the code after it. Start from scratch with "
            "resume='never'"
        )
    all_run = is_extended or not any(one.summary.has_returned for one in found)
    kinds = {one.summary.origin.get("paths"): one.task for one in reversed(found)}
    return Edit(
        is_edited=is_edited,
        inputs=inputs if config.resume != "changed" and ARGUMENTS in config.inputs else (),
        files=files,
        starts_live=is_edited and all_run and _add_up(origins, "in_flight_at_start"),
        listing=tuple(sorted(kinds.values())[:MOST_LISTING]),
        is_extended=is_extended,
        is_forced=config.resume == "changed",
        environment=tuple(dict.fromkeys(name for one in found for name in one.environment)),
    )


def _add_up(origins: Sequence[Mapping[str, Any]], name: str) -> bool:
    """Return whether the tasks together had received as many messages as they had sent, each at its own moment."""
    numbers = [origin.get(name) for origin in origins]
    return None not in numbers and sum(number or 0 for number in numbers) == 0


def _paths_among(values: Iterable[object], depth: int = 2) -> Iterable[str]:
    for value in values:
        if isinstance(value, str | os.PathLike):
            yield os.fsdecode(value)
        elif depth and isinstance(value, list | tuple):
            yield from _paths_among(value[:MOST_FILES], depth - 1)
        elif depth and (isinstance(value, dict) or hasattr(value, "__dict__")):
            yield from _paths_among(list((value if isinstance(value, dict) else vars(value)).values()), depth - 1)


def describe_command(
    program: Sequence[str], source: Iterable[str], salt: str, environ: Mapping[str, str]
) -> dict[str, Any]:
    """Return the part of an origin that can be compared with a command before its program has run.

    A program may change its directory, its arguments and its environment. This has them as the user gave them.
    """
    launch = {
        "directory": command_directory(),
        "arguments": arguments_of(program),
        "environment": environment_of(source, salt, environ),
    }
    return {"launch": launch, "temporary": temporary_directories(environ)}

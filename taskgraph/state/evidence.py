"""Find out what the results of a job depend on: the code that its tasks reach, and the values that this code reads.

A later run may return a stored job's results, or resume it, only if it is the same computation. This module gathers the
`JobFacts` that a job stores for that comparison (`taskgraph.core.stored.comparison`).
"""

from __future__ import annotations

import hashlib
import logging
import os
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache

from taskgraph.config import Config, array_task, from_environment
from taskgraph.core.checkpoints.place import anchored
from taskgraph.core.checkpoints.series import StoreMark, series_mark
from taskgraph.core.checkpoints.stamped_paths import stamp_of_today
from taskgraph.core.definition import UserCode
from taskgraph.core.protocol.job_facts import OPTION, JobFacts, ReadValue
from taskgraph.core.protocol.paths import differing
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.stored import file_notes
from taskgraph.core.system import invocation, slurm
from taskgraph.core.system.file_use import FILE_USE, mapped_files, open_files
from taskgraph.core.system.libraries import imported_libraries
from taskgraph.core.system.origin import is_of_program, own_work
from taskgraph.core.system.surroundings import environment_of, versions
from taskgraph.state import random_state
from taskgraph.state.adapter import load_adapters
from taskgraph.state.attributes import dict_of
from taskgraph.state.read_code import compiled_code, describe_code
from taskgraph.state.read_values import ValueReader

log = logging.getLogger(__name__)

_OPTIONS = ("epochs", "random_streams", "threads", "log")
"""The options that change what a job computes or writes, besides its parameters."""


class JobEvidence:
    """The evidence of one run of a job, on one rank.

    Attributes
    ----------
    mark
        The file that exists until the program has ended in order (`taskgraph.core.checkpoints.series`). None: finished
        jobs of this program are not kept after an interruption.
    """

    def __init__(self, config: Config, code: UserCode, *, has_own_streams: bool = False) -> None:
        self._config, self._code = config, code
        self._has_own_streams = has_own_streams or config.random_streams  # then the driver's generators stay unchanged
        self.mark: StoreMark | None = None
        if not (config.needs.calls_engine or config.check or invocation.is_interactive()):
            self.mark = series_mark(anchored(str(config.checkpoint), os.getcwd()), _command_id())
        self._before: Mapping[str, object] | None = None
        self._stamp = re.search(stamp_of_today(), f"{config.checkpoint}/{config.name}")

    def facts(self) -> JobFacts:
        """Describe the start of the job."""
        batch_job = slurm.job_id(os.environ) if slurm.in_batch_job(os.environ) else ""
        sources = _sources()
        facts = JobFacts(command=_command(sources), batch_job=batch_job, restarts=slurm.restarts(os.environ))
        if self._config.needs.calls_engine:  # `taskgraph.steps` compares its variables when it restores them
            return facts
        surroundings = {f"the version of {name}": version for name, version in versions().items()}
        surroundings |= {OPTION + name: _digest(getattr(self._config, name)) for name in _OPTIONS}
        surroundings["the working directory"] = _digest(os.getcwd())
        reader = self._read(complete=True)
        read = FILE_USE.earlier.inputs(path for path in FILE_USE.of_driver.read if path not in sources)
        return replace(
            facts,
            directory=invocation.without_scratch(os.getcwd()),
            code_version=self._config.code_version,
            values=reader.values | reader.aspects | dict(_command_as_values(reader.mentioned, sources)),
            unread=frozenset(reader.unread),
            code=describe_code(reader.reached),
            surroundings=surroundings,
            libraries=imported_libraries(),
            sources=_stored(sources),
            files=_stored(file_notes.fingerprints_of_read(read, file_notes.HASHED_BY_ONE)),
        )

    def inherit_files(self) -> list[str]:
        """Find the files that were opened before the job, and are still open, mapped or cached. See `FactSource`."""
        with own_work():
            mapped = mapped_files()
            reader = self._read(complete=False) if FILE_USE.by_real_path else ValueReader((), complete=False)
            paths = [path for function in reader.cached for path in FILE_USE.by_function.get(function, ())]
            for real, is_writable in (dict(open_files()) | dict.fromkeys(mapped, False)).items():
                for path in FILE_USE.by_real_path.get(real, ()):
                    paths.append(path)
                    # A store into a mapping may leave the file's time as it is, and a library's handle buffers its
                    # writes. So a file that the driver has created for either is an output, whatever its stamp says.
                    # Writes through Python's own file objects show as `effects` instead.
                    is_shared, is_new = "rw-s" in mapped.get(real, ""), FILE_USE.earlier.written.get(path)
                    if is_shared or (is_writable and is_new and reader.incomparable):
                        FILE_USE.writes(path, os.O_WRONLY if is_new else os.O_RDWR)
            return list(FILE_USE.earlier.inputs(sorted(paths)))

    def loaded_code(self, facts: JobFacts) -> list[str]:
        """Return the user's compiled code, and the modules that have been imported since the start of the job."""
        with own_work():
            late = [path for path in _sources() if invocation.without_scratch(path) not in facts.sources]
            return [*late, *compiled_code()]

    def moved_outputs(self, values: Mapping[str, ReadValue], outputs: Collection[str]) -> list[tuple[str, str, str]]:
        """See `FactSource`."""
        reader = self._read(complete=False)
        moved = (reader.moved_output(path, old, outputs) for path, old in values.items() if path in reader.values)
        return list(filter(None, moved))

    def has_dated_place(self) -> bool:
        """See `FactSource`."""
        if (found := self._stamp) is None:
            return False
        given = (*sys.orig_argv, *invocation.inherited_environment().values(), invocation.command_directory())
        if any(found[0] in text for text in given):
            return False
        with own_work():
            return not any(_contains(path, found[0]) for path in (*_sources(), *FILE_USE.inputs()))

    def watch_driver(self) -> None:
        """Record the driver's variables after the tasks were built. What `init` changes, a resume changes too."""
        if self._before is None:
            self._before = self._state_of_driver()

    def effects(self) -> tuple[str, ...]:
        """Return the variables and generators that have changed since `watch_driver`."""
        return tuple(differing(self._before, self._state_of_driver(), only_common=True)) if self._before else ()

    def incomparable(self, tasks: Sequence[Replica]) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """See `FactSource`."""
        reader = self._read(complete=False)
        _add_attributes(reader, {type(one.task): one for one in tasks}.values())
        return tuple(reader.incomparable), tuple(reader.unreadable)

    def mappings_read(self) -> set[str]:
        """See `FactSource`."""
        return mappings_read(self._code, ())

    def _state_of_driver(self) -> dict[str, object]:
        values = {name: value.exact for name, value in self._read(complete=False).values.items()}
        return {**values, **({} if self._has_own_streams else random_state.positions())}

    def _read(self, *, complete: bool) -> ValueReader:
        return _add_code(ValueReader(self._code.restored, complete=complete), self._code)


def mappings_read(code: UserCode, tasks: Iterable[Replica]) -> set[str]:
    """Return the real paths of the mapped files that a job may read, through the driver's values or its `tasks`."""
    with own_work():
        reader = _add_code(ValueReader(code.restored, complete=False, finds_mappings=True), code)
        _add_attributes(reader, tasks)
        return reader.mappings_read()


def _add_code(reader: ValueReader, code: UserCode) -> ValueReader:
    load_adapters()
    try:
        reader.add_reached(code.roots, are_parameters=code.has_parameters)
        reader.add_indirect(code.task_classes)
    except Exception as error:  # the reader meets objects of any library
        reader.incomparable[f"what the tasks read ({type(error).__name__}: {error})"] = None
    return reader


def _add_attributes(reader: ValueReader, tasks: Iterable[Replica]) -> None:
    for task in (one.task for one in tasks if is_of_program(type(one.task).__module__)):
        with suppress(Exception):  # the audit reports objects that cannot be read
            for name, value in dict_of(task).items():
                reader.add(f"self.{name}", value)


@cache
def _command_id() -> str:
    name = from_environment("name", invocation.inherited_environment())
    command = _command(_sources(), invocation.inherited_environment())
    return _digest((invocation.command_directory(), name, array_task(os.environ), command))


def _command(sources: Iterable[str], environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    variables = {f"the environment variable {name}": one for name, one in environment_of(sources, "", environ).items()}
    return {"the command line": _digest(sys.orig_argv[1:]), **variables}


def _command_as_values(mentioned: set[object], sources: Iterable[str]) -> Iterator[tuple[str, ReadValue]]:
    """Yield the parts of the command that the tasks read by themselves, given the names and texts in their code."""
    if not mentioned.isdisjoint(("argv", "parse_args", "parse_known_args")):
        yield "sys.argv", ReadValue(digest := f"#{_digest(sys.argv[1:])}", digest, False)
    if not mentioned.isdisjoint(("environ", "getenv")):
        named = [item for item in environment_of(sources, "").items() if item[0] in mentioned]
        yield "os.environ", ReadValue(digest := f"#{_digest(named)}", digest, False)


def _contains(path: str, text: str) -> bool:
    with suppress(OSError), open(path, "rb") as file:
        return text.encode() in file.read(1 << 20)
    return False


def _sources() -> dict[str, str]:
    return dict(FILE_USE.sources().values())


def _stored(digests: Mapping[str, str]) -> dict[str, str]:
    """Name files in the batch job's temporary directory by its variable, since the next batch job has another."""
    return {invocation.without_scratch(path): digest for path, digest in digests.items()}


def _digest(value: object) -> str:
    return hashlib.blake2b(invocation.without_scratch(ascii(value)).encode(), digest_size=8).hexdigest()

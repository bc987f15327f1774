"""Find out what the results of a job depend on: the code that its tasks reach, and the values that this code reads.

A later run may return a stored job's results, or resume it, only if it is the same computation. This module gathers the
`JobFacts` that a job stores for that comparison (`taskgraph.core.stored.comparison`).
"""

from __future__ import annotations

import os
import re
import sys
import tempfile
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, cached_property
from pathlib import Path

import numpy as np

from taskgraph.config import Config, array_task, from_environment
from taskgraph.core.checkpoints.place import anchored
from taskgraph.core.checkpoints.series import StoreMark, series_mark
from taskgraph.core.definition import UserCode
from taskgraph.core.protocol.job_facts import LIBRARY, OPTION, SEEDS, VERSION_OF, JobFacts, ReadValue
from taskgraph.core.protocol.paths import differing
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.stored import file_notes
from taskgraph.core.stored.command import command_of, variables_of
from taskgraph.core.system import invocation, slurm
from taskgraph.core.system.file_use import FILE_USE, mapped_files, open_files
from taskgraph.core.system.libraries import imported_libraries
from taskgraph.core.system.origin import is_installed, is_of_installed_library, is_of_program, own_work
from taskgraph.core.system.surroundings import versions
from taskgraph.core.system.volatile import stamp_of_today
from taskgraph.core.tasks.syntax import is_edited, plain_name
from taskgraph.state.comparing import contents
from taskgraph.state.inputs.read_code import RULES, describe_as_released, describe_code, translated
from taskgraph.state.inputs.read_values import ValueReader
from taskgraph.state.objects import random_state
from taskgraph.state.objects.mapped import mapped_file
from taskgraph.state.registry.adapter import SCRATCH_OBJECTS, load_adapters
from taskgraph.state.registry.attributes import dict_of
from taskgraph.state.source.step_counts import path_of

_OURS = str(Path(__file__).resolve().parents[2])


def compiled_code() -> Iterator[str]:
    """Yield the user's shared objects that this process has loaded: by an import, by ctypes, or as a dependency.

    A shared object is the user's if it lies in a package or the directory of the program. Elsewhere, the user must own
    the file, and it must lie outside of any environment or cache. Libraries that the user has installed with a package
    manager, such as MPI, are recognized by the version number after their ``.so``.
    """
    here = os.path.realpath(os.path.dirname(sys.argv[0]) if sys.argv else ""), os.getcwd()
    environments = tuple(f"{os.path.realpath(one)}/" for one in ("/usr", "/lib", sys.prefix, sys.base_prefix, _OURS))
    for path in (path for path, modes in mapped_files().items() if "x" in modes and os.path.isfile(path)):
        if is_installed(path):
            is_own = not is_of_installed_library(path)
        elif path.startswith(environments) or os.path.basename(path).startswith(("mca_", "pmix_mca_")):
            is_own = False
        elif folder := next((one for one in here if path.startswith(f"{one}/")), None):
            is_own = "/." not in path.removeprefix(folder)
        else:
            is_cached = "/." in path or path.startswith((f"{tempfile.gettempdir()}/", "/dev/"))
            is_own = not is_cached and path.endswith(".so") and os.stat(path).st_uid == os.geteuid()
        if is_own:
            yield path


VERSION = f"{RULES} in {sys.implementation.cache_tag}"
"""The `JobFacts.version` of this process."""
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
        self._stamp = re.search(stamp_of_today(), f"{config.given_checkpoint}/{config.name}")

    def facts(self) -> JobFacts:
        """Describe the start of the job."""
        batch_job = slurm.job_id(os.environ) if slurm.in_batch_job(os.environ) else ""
        sources = _sources()
        surroundings = {VERSION_OF + name: version for name, version in versions().items()}
        surroundings |= {OPTION + name: invocation.digest(getattr(self._config, name)) for name in _OPTIONS}
        surroundings["the working directory"] = invocation.digest(os.getcwd())
        reader, is_loop = self._read(complete=True), self._config.needs.saves_process
        read = FILE_USE.earlier.inputs(path for path in FILE_USE.of_driver.read if path not in sources)
        seeds = {SEEDS: ReadValue(self._code.seeds, self._code.seeds, False)}
        return JobFacts(
            version=VERSION,
            contents=contents.VERSION,
            command=command_of(sources),
            batch_job=batch_job,
            restarts=slurm.restarts(os.environ),
            directory=invocation.without_scratch(os.getcwd()),
            code_version=self._config.code_version,
            values=reader.values | reader.aspects | dict(_command_as_values(reader, sources)) | seeds,
            outer=reader.outer,
            unread=frozenset(reader.unread),
            restored=frozenset(self._restored(reader)),
            dated=frozenset(path for path, date in reader.dates() if _is_given(date)),
            unreadable=(*reader.unreadable, *reader.incomparable),
            is_unseeded=self._code.is_unseeded or is_loop,
            code=describe_code(reader),
            surroundings=surroundings,
            libraries=imported_libraries(),
            sources=_stored(sources),
            files=_stored(file_notes.fingerprints_of_read(read, file_notes.HASHED_BY_ONE)),
        )

    def translated(self, stored: JobFacts) -> JobFacts:
        """See `FactSource`."""
        if stored.values and stored.contents < contents.VERSION and self._reader_of_code.objects:
            then, now = self._read(complete=True, version=stored.contents), self._read(complete=True)
            values = {path: _as_now(path, one, then, now) for path, one in stored.values.items()}
            outer = {
                path: now.outer[path]
                for path, one in stored.outer.items()
                if then.outer.get(path) == one and path in now.outer
            }
            stored = replace(stored, values=values, outer={**stored.outer, **outer})
        return translated(stored, self._reader_of_code)

    @cached_property
    def _reader_of_code(self) -> ValueReader:
        return self._read(complete=False)

    def _restored(self, reader: ValueReader) -> Iterable[str]:
        """Return the values that may have been drawn anew without harm. A graph's restore makes sure of that."""
        times = (path for path in reader.outer if path not in reader.objects)
        if self._config.needs.calls_engine:  # it also restores texts, such as a random name for the run
            drawn = reader.assigned if self._code.is_unseeded else ()
            return *times, *drawn, *(path for path, one in reader.values.items() if one.number is None)
        return *times, *(reader.objects if self._config.needs.continues_own else ())

    @cached_property
    def settings(self) -> Collection[int]:
        """See `FactSource`."""
        return self._read(complete=False).settings

    def objects_at(self, names: Collection[str]) -> Iterator[tuple[str, object, bool]]:
        """See `FactSource`."""
        reader, builder = self._read(complete=False), next(iter(self._code.roots.values()), None)
        for name in filter(reader.objects.__contains__, names):
            yield name, reader.objects[name], reader.is_named_by_epochs(name, builder)

    def inherit_files(self) -> list[str]:
        """Find the files that were opened before the job, and are still open, mapped or cached. See `FactSource`."""
        if not FILE_USE.by_real_path:
            return []
        with own_work():
            mapped, reader = mapped_files(), self._read(complete=False)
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
        return self._stamp is not None and not _is_given(self._stamp[0])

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

    def scratch_mappings(self) -> set[str]:
        """See `FactSource`."""
        values = [one() if isinstance(one, weakref.ref) else one for one in list(SCRATCH_OBJECTS.values())]
        found = (mapped_file(one) for one in values if isinstance(one, np.ndarray))
        return {os.path.realpath(one[0]) for one in found if one is not None}

    def _state_of_driver(self) -> dict[str, object]:
        values = {name: value.exact for name, value in self._read(complete=False).values.items()}
        return {**values, **({} if self._has_own_streams else random_state.positions())}

    def _read(self, *, complete: bool, version: int = contents.VERSION) -> ValueReader:
        has_loops = self._config.needs.saves_process
        return _add_code(
            ValueReader(self._code.restored, complete=complete, has_loops=has_loops, version=version), self._code
        )


def _as_now(path: str, stored: ReadValue, then: ValueReader, now: ValueReader) -> ReadValue:
    """Replace each digest of a stored value by the current one, if the earlier rules still give it."""
    old, new = then.values.get(path, stored), now.values.get(path, stored)
    return ReadValue._make(this if one == that else one for one, that, this in zip(stored, old, new, strict=True))


def mappings_read(code: UserCode, tasks: Iterable[Replica]) -> set[str]:
    """Return the real paths of the mapped files that a job may read, through the driver's values or its `tasks`."""
    with own_work():
        reader = _add_code(ValueReader(code.restored, complete=False, finds_mappings=True), code)
        _add_attributes(reader, tasks)
        return reader.mappings_read()


def digests_of_loop(code: UserCode) -> dict[str, str]:
    """Return a digest of a loop over `taskgraph.steps`, and of each function that it reaches, by version and name."""
    return {f"{RULES}: {name}": one.digest for name, one in describe_code(_read_loop(code)).items()}


def edits_of_loop(code: UserCode, stored: Mapping[str, str], now: Mapping[str, str]) -> list[str]:
    """Return the names of the functions that differ between two results of `digests_of_loop`."""
    released = f"2 in {sys.implementation.cache_tag}: "
    if any(key.startswith(released) for key in stored):
        reader = _read_loop(code)
        own = {name for name, one in describe_code(reader).items() if one.source != LIBRARY}
        now = {released + name: one for name, one in describe_as_released(reader).items() if plain_name(name) in own}
    return [key.rpartition(": ")[2] for key in stored if is_edited(stored[key], now.get(key, stored[key]))]


def reads_of_loop(code: UserCode) -> Callable[[str], bool]:
    """Return a test of whether such a loop reads the variable at a path, unless that differs in each run."""
    reader = _read_loop(code)
    volatile = (name for name, one in reader.values.items() if one.is_plain and one.exact != one.stable)
    ignored, read = [path_of(name) for name in (*reader.unread, *volatile)], set(map(path_of, reader.values))

    def is_read(text: str) -> bool:
        path = path_of(text.removeprefix("global "))
        starts = {path[:end] for end in range(1, len(path) + 1)}
        return not starts.isdisjoint(read) and starts.isdisjoint(ignored)

    return is_read


def _read_loop(code: UserCode) -> ValueReader:
    with own_work():
        return _add_code(ValueReader((), complete=False, has_loops=True), code)


def _add_code(reader: ValueReader, code: UserCode) -> ValueReader:
    load_adapters()
    try:
        if code.loop is not None:
            reader.add_loop(*code.loop)
        reader.add_reached(code.roots)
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
    command = command_of(_sources(), invocation.inherited_environment())
    return invocation.digest((invocation.command_directory(), name, array_task(os.environ), command))


def _command_as_values(reader: ValueReader, sources: Iterable[str]) -> Iterator[tuple[str, ReadValue]]:
    """Yield the parts of the command that the tasks read by themselves, judging by the words in their code."""
    mentioned = reader.mentioned
    if not mentioned.isdisjoint(("argv", "parse_args", "parse_known_args")):
        yield "sys.argv", ReadValue(digest := f"#{invocation.digest(sys.argv[1:])}", digest, False)
    if reader.has_environ or not mentioned.isdisjoint(("environ", "getenv")):
        found = variables_of(sources, os.environ)
        # A variable that is not set counts too. Only its form tells its name from other texts.
        for name in sorted(one for one in map(str, mentioned) if one in found or re.fullmatch(r"[A-Z][A-Z0-9_]*", one)):
            yield f"the environment variable {name}", ReadValue(digest := f"#{found.get(name, '')}", digest, False)


def _is_given(date: str) -> bool:
    """Return whether a date comes from the command, the source or an input file, and not from a clock."""
    given = (*sys.orig_argv, *invocation.inherited_environment().values(), invocation.command_directory())
    with own_work():
        return any(date in text for text in given) or any(
            _contains(path, date) for path in (*_sources(), *FILE_USE.inputs())
        )


def _contains(path: str, text: str) -> bool:
    with suppress(OSError), open(path, "rb") as file:
        return text.encode() in file.read(1 << 20)
    return False


def _sources() -> dict[str, str]:
    return dict(FILE_USE.sources().values())


def _stored(digests: Mapping[str, str]) -> dict[str, str]:
    """Name files in the batch job's temporary directory by its variable, since the next batch job has another."""
    return {invocation.without_scratch(path): digest for path, digest in digests.items()}

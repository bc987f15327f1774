"""Turn what a process has done with files into the notes that `job_files` compares."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace

from taskgraph.config import Config
from taskgraph.core.protocol.job_facts import JobNote
from taskgraph.core.system.file_use import FILE_USE, MOST_FILES, Accesses, names_in, open_files
from taskgraph.core.system.fingerprints import ABSENT, Stamp, fingerprints_of, stamp_of
from taskgraph.core.system.invocation import command_directory, without_scratch
from taskgraph.core.system.origin import is_installed

HASHED_BY_EACH, HASHED_BY_ONE = 256 << 20, 1 << 30
"""The bytes of input files that each rank hashes in full, and that the rank does which describes a start or an end."""
_CHANGED_MEANWHILE = "changed"
"""Stands for the fingerprint of an input that has changed since it was read. No file matches it."""


def note_of_outputs(accesses: Accesses, before: Accesses | None = None) -> JobNote:
    """Describe the files that were written in `accesses`, and those that were read or listed there or `before`."""
    accesses.settle()
    written = {path: replaces for path, replaces in accesses.written.copy().items() if not is_installed(path)}
    stretches = [accesses] if before is None else [before, accesses]
    return JobNote(
        outputs=dict.fromkeys(written, ABSENT) | fingerprints_of(written),
        replaced=frozenset(path for path, replaces in written.items() if replaces),
        updated=frozenset(accesses.updated.copy()),
        used=frozenset(path for one in stretches for path in one.read.copy() if not is_installed(path)),
        listed=frozenset(listing for one in stretches for listing in one.listed.copy() if not is_installed(listing)),
    )


def fingerprints_of_read(
    read: Mapping[str, tuple[Stamp | None, object]], budget: int, further: Iterable[str] = ()
) -> dict[str, str]:
    """Return the fingerprints of `Accesses.inputs`. A file that the program did not find is recorded as absent."""
    absent = {path: ABSENT for path, (stamp, _) in read.items() if stamp is None and not os.path.isdir(path)}
    return absent | fingerprints_of([*read, *further], budget)


def with_inputs(note: JobNote, accesses: Accesses, further: Iterable[str], budget: int) -> JobNote:
    """Add to a note the files that were read and listed in `accesses`, and the input files `further`."""
    read = accesses.inputs()
    stamps = {path: stamp for path, (stamp, _) in read.items()}
    files = fingerprints_of_read(read, budget, (path for path in further if path not in note.outputs))
    # A subprocess or another rank may have made these for the job, and will do so again.
    transient = {
        path for path in stamps.keys() & files.keys() if not (one := stamps[path]) or one.changed > accesses.began
    }
    for path in stamps.keys() & files.keys() - transient:
        if (
            (then := stamps[path])
            and (now := stamp_of(path))
            and (now.size, now.modified) != (then.size, then.modified)
        ):
            files[path] = _CHANGED_MEANWHILE
    return replace(
        note,
        files=files,
        transient=frozenset(transient),
        listings={listing: names_in(listing) for listing in accesses.listed.copy() if not is_installed(listing)},
        incomparable=(f"more than {MOST_FILES} files",) if accesses.is_full or FILE_USE.earlier.is_full else (),
    )


def open_logs() -> dict[str, int]:
    """Return the size of each file that the driver has opened for writing, and that is still open."""
    flush_streams()
    paths = (path for real, is_writable in open_files() if is_writable for path in FILE_USE.by_real_path.get(real, ()))
    return {path: stamp.size for path in paths if path in FILE_USE.of_driver.written and (stamp := stamp_of(path))}


def grown(sizes: Mapping[str, int]) -> frozenset[str]:
    """Return the files that have become longer than they were."""
    return frozenset(path for path, size in sizes.items() if (stamp := stamp_of(path)) and stamp.size > size)


def flush_streams() -> None:
    """Write what has been printed, in case the driver has redirected it to a file. For the main thread."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):  # the program may have put any object there
            stream.flush()


def regular_inputs(paths: Collection[str]) -> list[str]:
    """Return the `paths` that name a regular file which this process does not have open for writing."""
    outputs = {path for path, is_writable in open_files() if is_writable} if paths else ()
    return [path for path in paths if stamp_of(path) and os.path.realpath(path) not in outputs]


def directory_of(config: Config) -> str:
    """Return the directory with which the files of a job's notes move."""
    # The setup code of `taskgraph.steps` may have changed into a folder that has another name in each run.
    return command_directory() if config.needs.calls_engine else os.getcwd()


def dated(note: JobNote, directory: str) -> JobNote:
    """Prepare a note for the store: add the time and the job's `directory`, and make scratch paths portable."""
    note = note.with_paths(lambda path: without_scratch(FILE_USE.behind_links(path)))
    return replace(note, time=time.time(), directory=without_scratch(directory))

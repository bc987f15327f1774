"""What a job stores about itself, so that a later run can tell whether it is the same job."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

EDITED, MIXED = "edited", "its work before an edit"
"""The name of the note which says that a job has resumed across a change, and the entry of `incomparable` in it."""


class ReadCode(NamedTuple):
    """A digest of a function or a class that the tasks can reach, and the path of its source."""

    digest: str
    source: str


class JobLink(NamedTuple):
    """Where the notes of a job are. An empty place is that of the job that refers to it."""

    place: str
    job: str
    origin: str


class ReadValue(NamedTuple):
    """A value of the driver that the code of the tasks can reach.

    Attributes
    ----------
    exact
        A number as text. Of anything else only a digest is stored, since it may be large or secret.
    stable
        The same without time stamps, job ids and temporary directories, which differ in each run.
    is_parameter
        Whether it tells jobs apart. Other values only keep a finished job from returning its results.
    """

    exact: str
    stable: str
    is_parameter: bool

    @property
    def number(self) -> float | None:
        """The value, if it is a number that does not differ in each run."""
        with suppress(ValueError):
            return float(self.stable)
        return None

    def differs_from(self, other: ReadValue) -> bool:
        """Return whether the two differ in more than what differs in each run."""
        return self.exact != other.exact and self.stable != other.stable


@dataclass(frozen=True, slots=True, kw_only=True)
class JobFacts:
    """How a run of a job began. Each of its manifests has this.

    Attributes
    ----------
    position
        Its position among the jobs of its name in its program, from 1.
    values
        By the expression that leads to each, such as ``args.rate``.
    unread
        Those of `values` that are options which the code of the tasks does not mention.
    code, code_version
        That code by name, and the option.
    directory
        The working directory. Empty: a release has stored the job that did not record all of its files.
    libraries
        The main file and the build of each, by name.
    command
        Digests of the command line, and of the environment variables that the source names.
    surroundings
        The working directory, the versions of libraries, and the options that affect results.
    sources, files
        Digests of the program's modules and of the files that the driver has read, by path.
    series
        The id that the runs of a command share until one of them ends in order (`taskgraph.core.checkpoints.series`).
    batch_job, restarts
        The id of the Slurm job, and how often it had been restarted.
    """

    position: int = 1
    values: Mapping[str, ReadValue] = field(default_factory=dict)
    unread: frozenset[str] = frozenset()
    code: Mapping[str, ReadCode] = field(default_factory=dict)
    code_version: str | None = None
    directory: str = ""
    libraries: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    command: Mapping[str, str] = field(default_factory=dict)
    surroundings: Mapping[str, str] = field(default_factory=dict)
    sources: Mapping[str, str] = field(default_factory=dict)
    files: Mapping[str, str] = field(default_factory=dict)
    series: str = ""
    batch_job: str = ""
    restarts: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class JobNote:
    """What is learned about a job after its start, mostly by one of its ranks.

    Attributes
    ----------
    status
        The status of the job. Only the rank of task 0 gives it.
    files, named, outputs
        The fingerprints of the files that were read, that ``inputs=`` names, and that were written, by path. An output
        that was removed has an empty one.
    transient
        Those of `files` that were made during the job, as by a subprocess.
    replaced, updated
        Those of `outputs` whose old content was discarded, and those that were changed in place.
    listings
        The names that were found in directories, by patterns such as ``/data/*.nc``.
    used, listed
        The files and the patterns for which the output of an earlier job had to be there.
    libraries
        Those that were imported during the job, as in `JobFacts`.
    effects
        The variables and generators of the driver that its epochs have changed.
    incomparable
        The data of the tasks that no digest covers.
    is_passed
        Whether the job has failed, and its program has gone on to another job of its name.
    resumed_by
        The Slurm job that has resumed it last, and its restarts. That run may have failed without a checkpoint.
    is_after, next
        Whether this note is on what the driver has done after the job, and then the job that followed.
    time, directory
        When it was stored, and the working directory of the job.
    """

    status: int | None = None
    files: Mapping[str, str] = field(default_factory=dict)
    named: Mapping[str, str] = field(default_factory=dict)
    outputs: Mapping[str, str] = field(default_factory=dict)
    transient: frozenset[str] = frozenset()
    replaced: frozenset[str] = frozenset()
    updated: frozenset[str] = frozenset()
    listings: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    used: frozenset[str] = frozenset()
    listed: frozenset[str] = frozenset()
    libraries: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    effects: tuple[str, ...] = ()
    incomparable: tuple[str, ...] = ()
    is_passed: bool = False
    resumed_by: tuple[str, int] | None = None
    is_after: bool = False
    next: JobLink | None = None
    time: float = 0.0
    directory: str = ""

    def with_paths(self, convert: Callable[[str], str]) -> JobNote:
        """Return the note with each path converted."""
        changes: dict[str, Any] = {name: frozenset(map(convert, getattr(self, name))) for name in _SETS}
        changes |= {name: {convert(path): one for path, one in getattr(self, name).items()} for name in _BY_PATH}
        return replace(self, **changes)


_BY_PATH = "files", "named", "outputs", "listings"
_SETS = "transient", "replaced", "updated", "used", "listed"


def merged(notes: Iterable[JobNote]) -> JobNote:
    """Return what some notes say together about a job's results. The latest to see a file knows it best."""
    ordered, found = sorted(notes, key=lambda note: note.time), dict[str, Any]()
    for name in (*_BY_PATH, "libraries"):
        found[name] = {key: one for note in ordered for key, one in getattr(note, name).items()}
    for name in _SETS:
        found[name] = frozenset(path for note in ordered for path in getattr(note, name))
    for name in ("effects", "incomparable"):
        found[name] = tuple(dict.fromkeys(one for note in ordered for one in getattr(note, name)))
    status = max((note.status for note in ordered if note.status is not None), default=None)
    return JobNote(**found, status=status, next=ordered[-1].next if ordered else None)


@dataclass(frozen=True, slots=True)
class LatestRun:
    """What the latest run of a program has meant by a job's name.

    Attributes
    ----------
    jobs
        The names under which its jobs of that name are stored, in the program's order.
    has_skipped
        Whether it has left out the first ones, as a script may do with finished trials.
    program
        All that its main process has read and written, once it has ended under ``taskgraph run``.
    """

    jobs: tuple[str, ...] = ()
    has_skipped: bool = False
    program: JobNote | None = None


def grows_with_epochs(old: ReadValue, new: ReadValue, old_epochs: int | None, new_epochs: int | None) -> bool:
    """Return whether a number has changed as the job's epochs have, like an end time or the last epoch."""
    if old.number is None or new.number is None or not old_epochs or not new_epochs:
        return False
    is_proportional = math.isclose(old.number * new_epochs, new.number * old_epochs)
    return is_proportional or (old.number, new.number) == (old_epochs - 1, new_epochs - 1)


def change_of(name: str, old: ReadValue, new: ReadValue) -> str:
    """Describe how a value has changed."""
    return (
        f"{name} had another value"
        if None in (old.number, new.number)
        else f"{name} is {new.exact} and was {old.exact}"
    )

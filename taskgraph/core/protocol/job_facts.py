"""What a job stores about itself, so that a later run can tell whether it is the same job.

`JobFacts` describe the start of a run, and are part of each checkpoint's manifest. What a rank learns later, such as
the files that its tasks open, goes into a `JobNote`, a small file beside the checkpoints. An *origin* is the id of the
run that began a job; all runs that resume the job store their notes under that id.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import field, replace
from typing import Any

from taskgraph.data_classes import NamedTuple, dataclass

MIXED = "its work before an edit"
"""Releases that resumed across an edit by default have put this into `JobNote.incomparable`."""
SEEDS = "the seed of the global generators"
"""The name of that value in `JobFacts.values`."""
NOISY = "~"
"""The prefix of `ReadValue.stable` for a value that contains padding or addresses of a library's object."""
ORDER = ".keys()"
"""The suffix of the name under which the order of a dict is stored."""
COMMAND_LINE = "the command line"
"""Its name in `JobFacts.command`."""
OPTION = "the option "
"""The prefix of an option's name in `JobFacts.surroundings`."""
VERSION_OF = "the version of "
"""The same for a library."""
LIBRARY = "a library"
"""The `ReadCode.source` of a library's wrapper around a function of the program. Only its name counts."""
FOREIGN = "bytecode of another Python"
"""In a comparison, this stands for a stored digest of code that this Python cannot compute."""


class ReadCode(NamedTuple):
    """A digest of a function or a class that the tasks can reach, and the path of its source."""

    digest: str
    source: str


class JobLink(NamedTuple):
    """The location of a job's notes. An empty `place` means the same checkpoint directory as the referring job."""

    place: str
    job: str
    origin: str


class ReadValue(NamedTuple):
    """A value of the driver that the code of the tasks can reach.

    Attributes
    ----------
    exact
        A number as text. Any other value is stored as a digest, since it may be large or secret.
    stable
        Like `exact`, but without what differs in each run, such as time stamps, credentials and noise.
    is_plain
        Whether it is a number, a text, a function, or the outline of a small container.
    """

    exact: str
    stable: str
    is_plain: bool

    @property
    def number(self) -> float | None:
        """The value, if it is a number that does not differ in each run."""
        with suppress(ValueError):
            return float(self.stable)
        return None

    def differs_from(self, other: ReadValue) -> bool:
        """Return whether two values differ, also when what differs in each run is ignored."""
        return self.exact != other.exact and self.stable != other.stable


@dataclass(frozen=True, slots=True, kw_only=True)
class JobFacts:
    """How a run of a job began. Each manifest that the run writes contains these facts.

    Attributes
    ----------
    version
        How the digests were computed, and by which Python. Those of another version may differ without any cause. Early
        releases have none.
    contents
        The `taskgraph.state.comparing.contents.VERSION` of the digests of objects among the `values`.
    position
        The job's position among the jobs of its name in its program, from 1. It is 0 only in `NO_FACTS`.
    values
        The driver's values that the tasks can reach, each under the expression that leads to it, such as ``args.rate``.
    outer
        For the `values` that contain objects of libraries, a digest without the internals of these.
    unread
        The names in `values` that the tasks' code does not mention, or uses only as its number of steps.
    restored
        The names in `values` whose content the checkpoint replaces, or from which only `init` builds state.
    dated
        The names in `values` that have today's date or the time from the command, and not from a clock.
    unreadable
        The driver's objects that the tasks can reach, and that no digest covers.
    is_unseeded
        Whether the driver may have drawn random numbers without a seed.
    code, code_version
        The functions and classes that the tasks can reach, by name, and the job's ``code_version=``.
    directory
        The working directory. It is empty in jobs of early releases, which did not record all files.
    libraries
        The main file of each imported library and a digest of its build, by the library's name.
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
    began, worked_s
        The time at which this run has started, and for how long the runs before it had worked on the job.
    is_repeat
        Whether this run has started afresh although its command and its source had an unfinished job.
    """

    version: str = ""
    contents: int = 3
    position: int = 1
    values: Mapping[str, ReadValue] = field(default_factory=dict)
    outer: Mapping[str, str] = field(default_factory=dict)
    unread: frozenset[str] = frozenset()
    restored: frozenset[str] = frozenset()
    dated: frozenset[str] = frozenset()
    unreadable: tuple[str, ...] = ()
    is_unseeded: bool = False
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
    began: float = 0.0
    worked_s: float = 0.0
    is_repeat: bool = False

    @property
    def are_recorded(self) -> bool:
        """False for `NO_FACTS`. That these are empty does not mean that the job has read nothing."""
        return self.position > 0

    @property
    def rules(self) -> str:
        """The `version` without that of Python."""
        return self.version.partition(" ")[0]

    @property
    def python(self) -> str:
        """The version of Python, such as "3.11". Early releases have it only in the paths of libraries, if at all."""
        paths = " ".join(path for path, _ in self.libraries.values())
        found = re.search(r"cpython-(3)(\d+)", self.version) or re.search(r"/python(3)\.(\d+)/", paths)
        return ".".join(found.groups()) if found else ""

    @property
    def versions(self) -> dict[str, str]:
        """The known versions of "Python" and of the libraries, by name."""
        found = {name.removeprefix(VERSION_OF): one for name, one in self.surroundings.items() if VERSION_OF in name}
        return found | ({"Python": self.python} if self.python else {})


NO_FACTS = JobFacts(position=0)
"""The facts of a job that has stored none."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JobNote:
    """What has been learned about a job since its start. Each rank stores its own note, and `merged` combines them.

    Attributes
    ----------
    status
        The status of the job. Only the note of task 0's rank has it.
    files, named, outputs
        The fingerprints of the files that were read, that ``inputs=`` names, and that were written, by path. A missing
        file has an empty fingerprint.
    transient
        The paths in `files` that were created during the job, as by a subprocess.
    replaced, updated
        The paths in `outputs` whose old content was discarded, and the ones that were changed in place. A path in
        `updated` that is not in `outputs` is one of the `logs`.
    listings
        The names that were found in directories, by patterns such as ``/data/*.nc``.
    used, listed
        All files that were read, and all patterns that were listed. An earlier job's output among these is needed.
    libraries
        The libraries that were imported during the job, as in `JobFacts`.
    effects
        The variables and generators of the driver that its epochs have changed.
    incomparable
        The tasks' data that no digest covers and that may change by itself, such as a database.
    unreadable
        The tasks' objects whose compiled memory cannot be read. The driver has computed them from things that can be
        compared, so they count as changed only if any of these has changed.
    missing
        A phrase for each output that was lost when the job resumed or returned without computing it again.
    has_drawn
        Whether the tasks of a finished job may have drawn from the global generators.
    is_passed
        Whether the job has failed, and its program has gone on to another job of its name.
    is_after, next
        Whether this note describes what the driver did after the job; if so, the job that the program ran next.
    time, directory
        When the note was stored, and the working directory of the job.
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
    unreadable: tuple[str, ...] = ()
    missing: tuple[str, ...] = ()
    has_drawn: bool = False
    is_passed: bool = False
    is_after: bool = False
    next: JobLink | None = None
    time: float = 0.0
    directory: str = ""

    @property
    def logs(self) -> frozenset[str]:
        """The files that the driver had opened, and that have grown during the job. A job can return without them."""
        return self.updated.difference(self.outputs)

    def with_paths(self, convert: Callable[[str], str]) -> JobNote:
        """Return the note with each path converted."""
        changes: dict[str, Any] = {name: frozenset(map(convert, getattr(self, name))) for name in _SETS}
        changes |= {name: {convert(path): one for path, one in getattr(self, name).items()} for name in _BY_PATH}
        return replace(self, **changes)


_BY_PATH = "files", "named", "outputs", "listings"
_SETS = "transient", "replaced", "updated", "used", "listed"


def merged(notes: Iterable[JobNote]) -> JobNote:
    """Combine the notes on a job into one. If several notes describe a file, the latest wins."""
    ordered, found = sorted(notes, key=lambda note: note.time), dict[str, Any]()
    for name in (*_BY_PATH, "libraries"):
        found[name] = {key: one for note in ordered for key, one in getattr(note, name).items()}
    for name in _SETS:
        found[name] = frozenset(path for note in ordered for path in getattr(note, name))
    for name in ("effects", "incomparable", "unreadable", "missing"):
        found[name] = tuple(dict.fromkeys(one for note in ordered for one in getattr(note, name)))
    status = max((note.status for note in ordered if note.status is not None), default=None)
    found |= {name: any(getattr(note, name) for note in ordered) for name in ("has_drawn", "is_passed")}
    return JobNote(**found, status=status, next=ordered[-1].next if ordered else None)


@dataclass(frozen=True, slots=True)
class LatestRun:
    """The stored jobs that a job's name stood for in the latest run of its program.

    Attributes
    ----------
    jobs
        The names under which the run's jobs of that name are stored, in the program's order.
    has_skipped
        Whether the run has left out the first of these jobs, as a script may do with finished trials.
    program
        All files that the main process has read and written, once the run has ended under ``taskgraph run``.
    """

    jobs: tuple[str, ...] = ()
    has_skipped: bool = False
    program: JobNote | None = None


@dataclass(frozen=True, slots=True)
class FreshStart:
    """A request to the next launch of a program, which has found too late that it is another computation.

    Attributes
    ----------
    command, sources
        The program, as in `JobFacts`.
    why
        What differs from the job that it had begun to resume.
    time
        When it was found. Later checkpoints are not affected.
    """

    command: Mapping[str, str] = field(default_factory=dict)
    sources: Mapping[str, str] = field(default_factory=dict)
    why: str = ""
    time: float = 0.0

"""Decide which checkpoints are complete, which one to resume from, which to remove, and when to write the next.

A store may hold checkpoints from several runs of a job. A run either starts from scratch or continues an earlier run.
The *origin* of a checkpoint is the run that started from scratch at the beginning of that chain. An incremental
checkpoint contains only the changes since a full checkpoint, its *base*. The *manifest* is the file that describes a
checkpoint.

1. A checkpoint without a valid manifest does not exist. The manifest is written last.
2. Only checkpoints of the newest origin can be resumed from, and the checkpoints of the latest run are preferred. Runs
   are ordered by sequence numbers that they take in the store, never by a clock.
3. `taskgraph.core.stored.rules` decides whether a run uses these checkpoints, and what it does with the
   checkpoints of a finished job.
4. Checkpoints of an abandoned history are ignored (`taskgraph.core.protocol.history`).
5. A checkpoint is removed only once two newer checkpoints are complete that do not need it as their base. Only the run
   that wrote the newest checkpoint removes any, and it spares the checkpoints of other runs that may still be alive. A
   checkpoint written after an error does not count as one of the two, because it may contain the cause of the error.
   The last checkpoint of a finished run stays until another run has finished.
6. A checkpoint that cannot be read may hold unfinished work, unless its run is known to have finished. If such a
   checkpoint exists, only ``resume="never"`` lets the job start from scratch.

Every format that a release has written stays readable. Later formats must keep the manifest's checksum and its field
``format``, so that this version can distinguish a newer format from a damaged file.
"""

from __future__ import annotations

import hashlib
import json
import math
import re
from collections.abc import Collection, Iterable, Mapping, Set
from dataclasses import asdict, replace
from typing import Any

from taskgraph.config import Config, Inputs
from taskgraph.core.protocol import typed_json
from taskgraph.core.protocol.attempts import are_of_one_run
from taskgraph.core.protocol.history import History, in_current_history
from taskgraph.core.protocol.inventory import NO_END
from taskgraph.core.protocol.job_facts import NO_FACTS, JobFacts
from taskgraph.core.protocol.numerics import Numerics
from taskgraph.core.protocol.older_jobs import filled_manifest
from taskgraph.core.protocol.paths import listed
from taskgraph.data_classes import NamedTuple, dataclass
from taskgraph.errors import CheckpointTooNew
from taskgraph.ids import Epoch, Generation, TaskId
from taskgraph.texts import recorded

_FORMAT = 3
REVISION = 1
_CHECKSUM_DIGITS = 32
_CHECKSUM_LINE_BYTES = _CHECKSUM_DIGITS + 2
_NAME = re.compile(r"(0|[1-9][0-9]{0,17})\.([0-9a-f]{16})\.(0|[1-9][0-9]{0,17})")
_RUN = re.compile(r"[0-9a-f]{16}")


class Name(NamedTuple):
    """The name of a checkpoint and of its directory: ``<boundary>.<run>.<generation>``.

    `run` is the id of the attempt that wrote it (`taskgraph.core.protocol.attempts`).
    """

    boundary: Epoch
    run: str
    generation: Generation

    def __str__(self) -> str:
        return f"{self.boundary}.{self.run}.{self.generation}"

    @classmethod
    def parse(cls, text: str) -> Name | None:
        """Parse a checkpoint name, or return None if `text` is not one. Other files are never opened or removed."""
        found = _NAME.fullmatch(text)
        return None if found is None else cls(int(found[1]), found[2], int(found[3]))

    @classmethod
    def read(cls, text: str) -> Name:
        """Parse a checkpoint name. Raises ValueError if `text` is not one."""
        found = cls.parse(text)
        if found is None:
            raise ValueError(f"{text!r} is not the name of a checkpoint")
        return found


@dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
    """The description of a complete checkpoint.

    Attributes
    ----------
    job, num_tasks
        The name of the job, and its number of tasks.
    name
        The name of the checkpoint.
    origin
        The id of the run that started from scratch. The run that wrote this checkpoint is that run, or continues it.
    number
        The sequence number of the run that wrote the checkpoint, among all runs that completed a checkpoint in this
        store. Later runs have higher numbers. It is 0 in format 1.
    inputs, epochs
        The inputs and number of epochs of the job, as in `taskgraph.config.Config`. Format 1 has neither.
    final
        Whether the checkpoint contains the state in which the job ended.
    history
        The boundary from which each generation of the run resumed.
    written
        The time of completion in seconds since 1970, by the clock of some host. It is never used to order checkpoints.
    sizes
        The size of each task's file in bytes.
    base
        The checkpoint that holds the unchanged parts of the state. None: this checkpoint holds the whole state.
    started
        Orders the runs of format 1, which have no `number`: the time at which the origin began, and how many runs have
        continued it.
    revision
        Counts the changes within a format that earlier readers can ignore. From revision 1 on, a checkpoint is stored
        at the location that ``checkpoint=`` names (`taskgraph.core.checkpoints.place`).
    was_shut_down
        Whether a task may have ended the job in this final state. If so, raising the number of epochs does not continue
        the job.
    after_error
        Whether the checkpoint was written because an error ended the job.
    arguments
        The command-line arguments, without the program name, of a job that declares no inputs. None: they were not
        recorded.
    numerics
        The thread counts and numeric libraries of rank 0. None: they were not recorded.
    exit_status
        The exit status with which a task ended the job in this state, if ``exit`` has yet to be called. Otherwise
        `NO_END`.
    facts
        The facts that distinguish this job from other jobs of the same name.
    """

    job: str
    num_tasks: int
    name: Name
    origin: str
    number: int
    inputs: Inputs
    epochs: int | None
    final: bool
    history: History
    written: float
    sizes: tuple[int, ...]
    base: Name | None = None
    started: tuple[float, int] = (0.0, 0)
    revision: int = REVISION
    was_shut_down: bool = False
    after_error: bool = False
    arguments: tuple[str, ...] | None = None
    numerics: Numerics | None = None
    exit_status: int = NO_END
    facts: JobFacts = NO_FACTS

    def encode(self) -> bytes:
        """Return the content of the manifest file."""
        body = json.dumps(
            {
                "format": _FORMAT,
                "revision": self.revision,
                "job": self.job,
                "num_tasks": self.num_tasks,
                "name": str(self.name),
                "origin": self.origin,
                "number": self.number,
                "inputs": self.inputs,
                "epochs": self.epochs,
                "final": self.final,
                "history": sorted(self.history.items()),
                "written": self.written,
                "sizes": self.sizes,
                "base": None if self.base is None else str(self.base),
                "shut_down": self.was_shut_down,
                "after_error": self.after_error,
                "arguments": self.arguments,
                "numerics": self.numerics and asdict(self.numerics),
                "exit_status": self.exit_status,
                "facts": typed_json.fields_of(self.facts) if self.facts.are_recorded else None,
            },
            separators=(",", ":"),
        ).encode()
        return body + _checksum_line(body)

    @classmethod
    def decode(cls, value: bytes) -> Manifest:
        """Read the content of a manifest file.

        Raises
        ------
        ValueError
            The manifest is invalid or damaged.
        CheckpointTooNew
            The manifest is intact, but has an unknown format.
        """
        body = value[:-_CHECKSUM_LINE_BYTES]
        if len(value) <= _CHECKSUM_LINE_BYTES or value[-_CHECKSUM_LINE_BYTES:] != _checksum_line(body):
            raise ValueError("the manifest is damaged: it does not match its checksum")
        try:
            return _read(json.loads(body))
        except (KeyError, TypeError, AttributeError, RecursionError) as error:
            raise ValueError(f"the manifest cannot be read: {error!r}") from error


def _checksum_line(body: bytes) -> bytes:
    """Return the last line of a manifest file, which contains the checksum of `body`."""
    return b"\n" + hashlib.blake2b(body, digest_size=_CHECKSUM_DIGITS // 2).hexdigest().encode() + b"\n"


def _read(fields: dict[str, Any]) -> Manifest:
    if fields["format"] not in (1, 2, _FORMAT):
        raise CheckpointTooNew(f"it has format {fields['format']!r}, and this version reads formats 1 to {_FORMAT}")
    fields = filled_manifest(fields)
    name, sizes = Name.read(fields["name"]), tuple(map(int, fields["sizes"]))
    if not _RUN.fullmatch(fields["origin"]):
        raise ValueError(f"the manifest has an invalid run: {fields['origin']!r}")
    if len(sizes) != fields["num_tasks"] or min(sizes, default=0) < 0:
        raise ValueError(f"the manifest lists {len(sizes)} files for {fields['num_tasks']!r} tasks")
    return Manifest(
        job=str(fields["job"]),
        num_tasks=len(sizes),
        name=name,
        origin=fields["origin"],
        number=int(fields["number"]),
        inputs=tuple((str(path), str(text)) for path, text in fields["inputs"]),
        epochs=None if fields["epochs"] is None else int(fields["epochs"]),
        final=bool(fields["final"]),
        history={int(generation): int(boundary) for generation, boundary in fields["history"]},
        written=float(fields["written"]),
        sizes=sizes,
        base=None if fields["base"] is None else Name.read(fields["base"]),
        started=fields["started"],
        revision=int(fields["revision"]),
        was_shut_down=bool(fields["shut_down"]),
        after_error=bool(fields["after_error"]),
        arguments=None if fields["arguments"] is None else tuple(map(str, fields["arguments"])),
        numerics=None if fields["numerics"] is None else typed_json.convert(Numerics, fields["numerics"]),
        exit_status=int(fields["exit_status"]),
        facts=NO_FACTS if fields["facts"] is None else typed_json.convert(JobFacts, fields["facts"]),
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Survey:
    """The checkpoints of one job that were found in a store.

    Attributes
    ----------
    complete
        The manifests that can be read.
    damaged, too_new
        The checkpoints whose manifests cannot be read, each with the reason.
    incomplete
        The checkpoints without a manifest.
    finished
        The origins (see `Manifest.origin`) for which the job has run to its end.
    """

    complete: tuple[Manifest, ...]
    damaged: Mapping[Name, str]
    too_new: Mapping[Name, str]
    incomplete: tuple[Name, ...]
    finished: Set[str]

    def unfinished(self, unreadable: Mapping[Name, str]) -> dict[Name, str]:
        """Return the entries of `unreadable` that may hold unfinished work: their run is not known to have finished."""
        over = {*self.finished, *(one.name.run for one in self.complete if one.origin in self.finished)}
        return {name: why for name, why in unreadable.items() if not any(are_of_one_run(name.run, run) for run in over)}


KEEP = 2
"""The number of complete checkpoints to keep."""

MAX_BASE_AGE_S = 86400.0
"""The maximum age of a checkpoint that serves as the base of a new one, in seconds.

Scratch filesystems purge files by age. Purging an old base would make all checkpoints that build on it useless.
"""

MARGIN_S = 10.0
"""How long before a time limit the last checkpoint should be complete, in seconds."""
_UNMEASURED_LEAD_S = 600.0
"""The most time that is reserved for writing the last checkpoint if no checkpoint has been timed yet, in seconds."""


def in_order(manifests: Iterable[Manifest], finished: Set[str]) -> list[Manifest]:
    """Return the checkpoints that a job may resume from, the best first.

    Parameters
    ----------
    manifests
        All manifests of one job.
    finished
        The origins (see `Manifest.origin`) for which the job has run to its end.
    """
    ordered = _newest_first(manifests)
    own = [one for one in ordered if one.origin == ordered[0].origin]
    return [] if own and own[0].origin in finished else own


def _newest_first(manifests: Iterable[Manifest]) -> list[Manifest]:
    """Return the checkpoints in the current history of their run, the newest first."""
    runs: dict[tuple[int, tuple[float, int], str], list[Manifest]] = {}
    for one in manifests:
        runs.setdefault((one.number, one.started, one.name.run), []).append(one)
    ordered = []
    for _, of_run in sorted(runs.items(), reverse=True):
        history = max(of_run, key=lambda one: one.name.generation).history
        current = [one for one in of_run if in_current_history(one.name.boundary, one.name.generation, history)]
        ordered += sorted(current, key=lambda one: (one.name.boundary, one.name.generation), reverse=True)
    return ordered


def template_of(task: TaskId, saved: int) -> TaskId:
    """Return which task file `task` is restored from, if the checkpoint has `saved` task files.

    A task that did not exist when the checkpoint was written uses the last file as a template.
    """
    return min(task, saved - 1)


def share_of(task: TaskId, saved: int, tasks: int) -> range:
    """Return the task files that `task` reads in full, when `tasks` tasks resume from a checkpoint with `saved` files.

    The files are distributed round-robin. A task that did not exist when the checkpoint was written gets none.
    """
    return range(task, saved, tasks)


def number_of(run: str, manifests: Iterable[Manifest]) -> int:
    """Return the sequence number of `run`. A run takes the next free number when it completes its first checkpoint."""
    known = {one.name.run: one.number for one in sorted(manifests, key=lambda one: one.number)}
    return known.get(run, 1 + max(known.values(), default=0))


def rewound(chosen: Manifest, manifests: Iterable[Manifest]) -> Manifest:
    """Return the manifest `chosen` with a new highest sequence number, so that the job resumes from that checkpoint."""
    return replace(chosen, number=number_of("", manifests))


def inputs_of(config: Config) -> Inputs:
    """Return the settings that the results of a job depend on, as a manifest stores them."""
    return (("seed", str(config.seed)), *((path, recorded(text)) for path, text in config.inputs))


def base_for_next(newest: Manifest, known: Mapping[Name, Manifest], now: float) -> Name | None:
    """Return the base for the next checkpoint, or None if the next checkpoint has to contain the whole state.

    A full checkpoint is needed once the changes since the base exceed half the size of the base, or the base is older
    than `MAX_BASE_AGE_S`. `now` is in seconds since 1970. A wrong clock is harmless: it can only cause an unnecessary
    full checkpoint, or delay one.
    """
    base = newest if newest.base is None else known.get(newest.base)
    if base is None or now - base.written > MAX_BASE_AGE_S:
        return None
    return base.name if base is newest or 2 * sum(newest.sizes) <= sum(base.sizes) else None


def to_remove(
    there: Iterable[Name],
    complete: Iterable[Manifest],
    run: str,
    busy: Name | None,
    others: Set[str] = frozenset(),
    keep: int = KEEP,
    finished: Set[str] = frozenset(),
) -> list[Name]:
    """Return the checkpoints, complete or not, that `run` may remove.

    Parameters
    ----------
    there
        All checkpoints of the job in the store, complete or not.
    complete
        The manifests of the complete checkpoints.
    busy
        The checkpoint that is being written.
    others
        Other runs that may still be alive.
    keep
        How many checkpoints to keep, not counting their bases and the last checkpoint of a finished run.
    finished
        The origins (see `Manifest.origin`) for which the job has run to its end.
    """
    ordered = _newest_first(complete)
    regular = [at for at, one in enumerate(ordered) if not one.after_error]
    if len(regular) < KEEP or ordered[0].name.run != run or ordered[0].after_error:
        return []
    recent, older = ordered[: regular[KEEP - 1] + 1], [ordered[at] for at in regular[KEEP:]]
    of_finished_runs = [manifest for manifest in ordered if manifest.origin in finished]
    chosen = [*recent, *_thin_out(older, recent[-1], keep - KEEP), *of_finished_runs[:1]]
    kept = {name for one in chosen for name in (one.name, one.base) if name is not None}
    newest = ordered[0].name

    def is_coming(name: Name) -> bool:
        """Return True if other ranks may already be writing `name` as the job's final state, unknown to this rank."""
        return name.run == run and name.boundary > newest.boundary and name.generation >= newest.generation

    return [
        name for name in there if name not in kept and name != busy and name.run not in others and not is_coming(name)
    ]


def _thin_out(older: list[Manifest], after: Manifest, count: int) -> list[Manifest]:
    """Choose up to `count` of the `older` checkpoints that lead to `after`, spread as evenly as possible over the run.

    Candidates are dropped one at a time, always the one whose removal leaves the smallest gap between boundaries.
    """
    line = [after]
    for one in older:  # skip other origins, and later boundaries that a rewind has abandoned
        if one.origin == after.origin and one.name.boundary < line[-1].name.boundary:
            line.append(one)
    while len(line) > count + 1:
        boundaries = [*(one.name.boundary for one in line), 0]
        del line[min(range(1, len(line)), key=lambda at: boundaries[at - 1] - boundaries[at + 1])]
    return line[1:]


def next_boundary(boundary: Epoch, ahead: int, every: int) -> Epoch:
    """Return the first multiple of `every` that lies more than `ahead` epochs after `boundary`."""
    return (boundary + ahead) // every * every + every


def interval_s(cost_s: float, mtbf_s: float) -> float:
    """Return the checkpoint interval that minimizes the expected lost time (Daly 2006, after Young), in seconds.

    Parameters
    ----------
    cost_s
        The time that writing a checkpoint takes.
    mtbf_s
        The expected time between failures.
    """
    if cost_s >= 2 * mtbf_s:
        return mtbf_s
    share = cost_s / (2 * mtbf_s)
    return max(math.sqrt(2 * cost_s * mtbf_s) * (1 + math.sqrt(share) / 3 + share / 9) - cost_s, cost_s)


def lead_s(cost_s: float | None, epoch_s: float, length_s: float) -> float:
    """Return how long before a time limit a job asks for its last checkpoint, in seconds.

    Parameters
    ----------
    cost_s
        The longest time that a checkpoint has taken. None: no checkpoint has been written, so a generous time is
        reserved, and the resulting early checkpoint measures the cost.
    epoch_s
        The duration of an epoch. The current epoch has to end, and up to two more may pass until its snapshot is safe.
    length_s
        The time that remained until the limit when the job started.
    """
    writing_s = min(length_s / 4, _UNMEASURED_LEAD_S) if cost_s is None else 2 * cost_s
    return max(writing_s, 0.0) + 3 * epoch_s + MARGIN_S


def few(numbers: Collection[int] | Collection[str]) -> str:
    """Format the first five of `numbers`, in sorted order, and say how many more there are. Strings work too."""
    return listed(map(str, sorted(numbers)))

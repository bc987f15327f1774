"""The decision that starts a generation: which ranks are alive, which rank runs each task, and where the job resumes.

All ranks must agree on these facts, so they are stored as a single value in etcd. There is at most one decision per
generation, and it is never deleted. Generation 0 has a decision too, with the layout that the job starts with.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import field
from itertools import accumulate, chain, islice
from operator import sub

from taskgraph.core.protocol.attempts import generations_before
from taskgraph.core.protocol.checkpoints import Name
from taskgraph.core.protocol.history import History
from taskgraph.core.protocol.inventory import NO_END
from taskgraph.core.protocol.placement import Layout
from taskgraph.core.protocol.reasons import Reason, ReplayRun, Retry, reason_from_json, reason_to_json
from taskgraph.core.protocol.strides import Repeat
from taskgraph.core.protocol.task_ranges import counted, runs, spread, tasks_of, to_ranges
from taskgraph.data_classes import dataclass
from taskgraph.ids import Epoch, Generation, Host, Rank, TaskId


@dataclass(frozen=True, slots=True, kw_only=True)
class Decision:
    """The decision that starts a generation.

    Attributes
    ----------
    generation
        The number of the generation.
    host_of
        The host of each live rank, in ascending order of rank. A tombstone starts the next generation only if it is for
        one of these ranks.
    layout
        The primary and the backups of each task.
    weights
        The amount of work of each task, as given by the user or measured by the job. Empty if it is not known.
    taken_over
        The tasks whose primary has died at some time in this attempt, ascending.
    is_move
        Whether the generation begins without a death (`taskgraph.core.protocol.moves`).
    reason
        The request for a move that led to this generation, or None. The next five attributes hold the effects of such
        requests that later generations can inherit.
    lookahead
        How many epochs a rank may run ahead of the last commit (`taskgraph.core.protocol.strides`).
    repeat
        The epochs that had run ahead and are repeated in lockstep, or None.
    disputed
        The boundary at which the replicas of a replicated object last disagreed (`taskgraph.core.protocol.agreement`),
        or -1.
    retry
        The last exception that the job has retried (`taskgraph.core.protocol.rollback`), or None.
    recording
        If this generation runs only to record a replay: the exception that is being recorded, which then ends the job.
        Otherwise None.
    boundary
        The boundary to resume from.
    holders
        For each task, the hosts that hold its snapshot of `boundary`.
    rebuild
        The tasks of which no host holds a snapshot. `init` builds them again, and their state is then loaded from
        `checkpoint`.
    checkpoint
        The checkpoint of `boundary` from which rebuilt tasks load their state. None: the state from `init` is enough.
        Ranks never choose a checkpoint themselves.
    safe, committed_called
        The newest boundary known to be safe, which is at most `boundary`, and the boundary up to which ``committed`` is
        known to have been called for every task.
    calls_done
        Pairs of a task and a number. The task's snapshot of `boundary` contains numbered pending ``on_commit`` calls,
        and the calls below this number have been made since the snapshot was taken. Tasks that have made no such call
        are left out.
    first
        The boundary that the job started from.
    stateless
        Tasks without protected state.
    exit_status
        The exit status of the job if it ends at `boundary`, or `NO_END`.
    undoes
        Whether committed epochs may be undone, because the primary and all backups of a task are lost.
    dead
        The ranks of the previous generation that are not in this one.
    gone
        All ranks of earlier generations that are not in this one.
    earlier
        For each generation of earlier attempts, its number and the boundary from which it resumed. See
        `taskgraph.core.protocol.attempts`.
    why
        The reason for this boundary, or for the move. The log and the user see this text.
    warning
        A message for the user if the layout lacks backups because the hosts have too little memory. Usually empty.
    by
        The sidecar that made the decision.
    """

    generation: Generation
    host_of: Mapping[Rank, Host]
    layout: Layout
    weights: tuple[int, ...] = ()
    taken_over: tuple[TaskId, ...] = ()
    is_move: bool = False
    reason: Reason | None = None
    lookahead: int = 0
    repeat: Repeat | None = None
    disputed: Epoch = -1
    retry: Retry | None = None
    recording: ReplayRun | None = None
    boundary: Epoch
    holders: tuple[frozenset[Host], ...]
    rebuild: tuple[TaskId, ...] = ()
    checkpoint: Name | None = None
    safe: Epoch
    committed_called: Epoch
    calls_done: tuple[tuple[TaskId, int], ...] = ()
    first: Epoch = 0
    stateless: frozenset[TaskId] = frozenset()
    exit_status: int = NO_END
    undoes: bool = False
    dead: tuple[Rank, ...] = ()
    gone: tuple[Rank, ...] = ()
    earlier: tuple[tuple[Generation, Epoch], ...] = ()
    why: str = ""
    warning: str = ""
    by: str = ""
    live: tuple[Rank, ...] = field(init=False, repr=False, compare=False)
    """The live ranks, ascending."""
    ranks_of: Mapping[Host, tuple[Rank, ...]] = field(init=False, repr=False, compare=False)
    """The live ranks of each live host, ascending. Hosts are ordered by their first rank."""

    def __post_init__(self) -> None:
        ranks_of: dict[Host, list[Rank]] = {}
        for rank, host in self.host_of.items():
            ranks_of.setdefault(host, []).append(rank)
        object.__setattr__(self, "live", tuple(self.host_of))
        object.__setattr__(self, "ranks_of", {host: tuple(ranks) for host, ranks in ranks_of.items()})

    @property
    def is_first(self) -> bool:
        """Whether this is the first generation of an attempt. Every other generation follows a failure or is a move."""
        return not generations_before(self.generation)

    @property
    def idle(self) -> list[Rank]:
        """The live ranks that run no task."""
        return [rank for rank in self.live if not self.layout.primaries_of(rank)]

    @property
    def history(self) -> History:
        """The resume boundaries that this decision records, by generation."""
        return {**dict(self.earlier), self.generation: self.boundary}

    def hosts_of(self, task: TaskId) -> set[Host]:
        """Return the hosts of a task's primary and backups."""
        return {self.host_of[rank] for rank in self.layout.replicas[task]}

    def tasks_on(self, host: Host) -> set[TaskId]:
        """Return the tasks that the ranks of a host run."""
        return {task for rank in self.ranks_of[host] for task in self.layout.primaries_of(rank)}

    def encode(self) -> bytes:
        """Return the value of the key ``gen/<g>/decision``, compressed because etcd sends it to every sidecar."""
        number = {host: at for at, host in enumerate(self.ranks_of)}
        text = json.dumps(
            {
                "generation": self.generation,
                "hosts": list(self.ranks_of),
                "ranks": _delta_encode(self.ranks_of.values()),
                "layout": _encode_runs(self.layout.runs),
                "weights": counted(self.weights),
                "taken": _encode_ranges(self.taken_over),
                "move": self.is_move,
                "lookahead": self.lookahead,
                "repeat": self.repeat,
                "disputed": self.disputed,
                "retry": self.retry,
                "recording": self.recording,
                "reason": None if self.reason is None else reason_to_json(self.reason),
                "boundary": self.boundary,
                "holders": _encode_runs(
                    [(tasks, sorted(map(number.__getitem__, some))) for tasks, some in runs(self.holders)]
                ),
                "rebuild": _encode_ranges(self.rebuild),
                "checkpoint": None if self.checkpoint is None else str(self.checkpoint),
                "safe": self.safe,
                "delivered": self.committed_called,
                "made": self.calls_done,
                "first": self.first,
                "stateless": _encode_ranges(sorted(self.stateless)),
                "end": self.exit_status,
                "undoes": self.undoes,
                "dead": self.dead,
                "gone": self.gone,
                "earlier": self.earlier,
                "why": self.why,
                "warning": self.warning,
                "by": self.by,
            },
            separators=(",", ":"),
        )
        return zlib.compress(text.encode())

    @classmethod
    def decode(cls, value: bytes) -> Decision:
        """Read a value that `encode` has produced. Raises ValueError if it is invalid."""
        try:
            read = json.loads(zlib.decompress(value))
            hosts = read["hosts"]
            pairs = sorted(
                (rank, host) for host, ranks in zip(hosts, _delta_decode(*read["ranks"]), strict=True) for rank in ranks
            )
            holders = (
                (count, frozenset(map(hosts.__getitem__, some))) for count, some in _decode_runs(*read["holders"])
            )
            return cls(
                generation=int(read["generation"]),
                host_of=dict(pairs),
                layout=Layout(spread(_decode_runs(*read["layout"]))),
                weights=spread(read["weights"]),
                taken_over=_decode_ranges(read.get("taken", ())),
                is_move=bool(read["move"]),
                lookahead=int(read.get("lookahead", 0)),
                repeat=Repeat(*map(int, read["repeat"])) if read.get("repeat") else None,
                disputed=int(read.get("disputed", -1)),
                retry=Retry(*read["retry"]) if read.get("retry") else None,
                recording=ReplayRun(*read["recording"]) if read.get("recording") else None,
                reason=reason_from_json(read["reason"]) if read.get("reason") else None,
                boundary=int(read["boundary"]),
                holders=spread(holders),
                rebuild=_decode_ranges(read["rebuild"]),
                checkpoint=None if read["checkpoint"] is None else Name.read(read["checkpoint"]),
                safe=int(read["safe"]),
                committed_called=int(read["delivered"]),
                calls_done=tuple((int(task), int(made)) for task, made in read["made"]),
                first=int(read["first"]),
                stateless=frozenset(_decode_ranges(read["stateless"])),
                exit_status=int(read["end"]),
                undoes=bool(read["undoes"]),
                dead=tuple(read["dead"]),
                gone=tuple(read["gone"]),
                earlier=tuple((int(generation), int(boundary)) for generation, boundary in read["earlier"]),
                why=str(read["why"]),
                warning=str(read.get("warning", "")),
                by=str(read["by"]),
            )
        except (KeyError, IndexError, TypeError, ValueError, AttributeError, zlib.error) as error:
            raise ValueError(f"not a decision: {value[:80]!r}") from error


def _delta_encode(rows: Collection[Sequence[int]]) -> tuple[list[int], list[int]]:
    """Delta-encode rows of numbers: return the length of each row, and each number's difference from the previous one.

    In a regular layout the differences repeat, so they compress well.
    """
    numbers = list(chain.from_iterable(rows))
    return list(map(len, rows)), list(map(sub, numbers, chain([0], numbers)))


def _delta_decode(lengths: Iterable[int], differences: Iterable[int]) -> list[tuple[int, ...]]:
    """Invert `_delta_encode`."""
    numbers = accumulate(differences)
    return [tuple(islice(numbers, length)) for length in lengths]


def _encode_runs(rows: Sequence[tuple[range, Sequence[int]]]) -> tuple[list[int], ...]:
    """Encode rows that each apply to a range of tasks: return the length of each range, and the delta-encoded rows."""
    return [len(tasks) for tasks, _ in rows], *_delta_encode([row for _, row in rows])


def _decode_runs(
    counts: list[int], lengths: list[int], differences: list[int]
) -> Iterable[tuple[int, tuple[int, ...]]]:
    """Invert `_encode_runs`, yielding each row with its number of tasks."""
    return zip(counts, _delta_decode(lengths, differences), strict=True)


def _encode_ranges(tasks: Sequence[TaskId]) -> list[tuple[TaskId, TaskId]]:
    """Encode ascending tasks as the start and stop of each range of consecutive tasks."""
    return [(some.start, some.stop) for some in to_ranges(tasks)]


def _decode_ranges(ends: Iterable[tuple[TaskId, TaskId]]) -> tuple[TaskId, ...]:
    """Invert `_encode_ranges`."""
    return tasks_of(range(start, stop) for start, stop in ends)


def initial_decision(
    host_of: Mapping[Rank, Host],
    layout: Layout,
    *,
    checkpoint: Name | None = None,
    committed_called: Epoch = 0,
    stateless: Iterable[TaskId] = (),
    lookahead: int = 0,
    by: str = "start",
) -> Decision:
    """Return the decision of generation 0: `init` builds every task, and `checkpoint`, if any, supplies its state.

    Parameters
    ----------
    committed_called
        The boundary up to which ``committed`` had been called for every task when `checkpoint` was written.
    """
    first = 0 if checkpoint is None else checkpoint.boundary
    tasks = len(layout.replicas)
    return Decision(
        generation=0,
        host_of=dict(sorted(host_of.items())),
        layout=layout,
        lookahead=lookahead,
        boundary=first,
        holders=(frozenset(),) * tasks,
        rebuild=tuple(range(tasks)),
        checkpoint=checkpoint,
        safe=first - 1,  # there are no snapshots yet
        committed_called=committed_called,
        first=first,
        stateless=frozenset(stateless),
        why=f"the job starts at boundary {first}" + (f", from checkpoint {checkpoint}" if checkpoint else ""),
        by=by,
    )

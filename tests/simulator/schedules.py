"""Schedules: one simulated job and the faults that hit it, as a plain value made from a seed."""

from __future__ import annotations

import random
from dataclasses import dataclass, field, replace
from enum import Enum

from taskgraph.core.protocol.decision import initial_decision
from taskgraph.core.protocol.failover import DECIDERS
from taskgraph.core.protocol.memory import Footprint, Room, TaskSize, Usage
from taskgraph.core.protocol.placement import assign
from taskgraph.core.protocol.snapshot_plan import FEW_SLOTS, ON_DISK, SLOTS
from tests.simulator.errors import Raising, with_errors
from tests.simulator.replicas import with_replicas


class Kind(Enum):
    """The kinds of faults."""

    KILL_RANK = "rank dies"
    KILL_HOST = "host dies"
    KILL_PRIMARY = "host of the primary of a task dies"
    KILL_TASK = "all hosts of the replicas of a task die"
    KILL_KEEPER = "keeper dies"
    SUSPECT = "rank is falsely declared dead"
    STOP = "rank is stopped and goes on later"
    CUT = "host is cut off from etcd"
    OUTAGE = "etcd is down"
    KILL_ETCD = "etcd is killed before its log has all that it has answered"
    WIPE = "etcd loses everything"
    COMPACT = "watches miss events and read everything again"
    RAISE = "user code raises"
    SLEEP = "keeper sleeps and goes on later"
    SUSPEND = "all ranks are stopped and go on later"
    SUSPEND_ALL = "all ranks and keepers sleep and go on later"
    MOVE = "the root asks for a move"


class Moment(Enum):
    """When a fault hits: at a time, or at the n-th occurrence of an event."""

    TIME = "time"
    PUBLISH = "publish"
    DECIDE = "decide"
    DECIDED = "decided"
    ADOPT = "adopt"
    RESTORED = "restored"
    SNAPSHOT = "snapshot"
    COPY = "copy"
    REFILLED = "refilled"
    COMMIT = "commit"
    SAFE = "newly safe boundary"
    LAST = "last"
    OVER = "over"
    CONCLUDE = "conclude"
    STATUS = "status"
    PIECES = "write of shared pieces"


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault.

    Attributes
    ----------
    at
        The time, or the number of the occurrence of `moment`.
    target
        The index of a rank or host; -1: the one at which the moment occurs.
    lasts
        The duration, for kinds that have one.
    """

    kind: Kind
    moment: Moment
    at: float
    target: int = -1
    lasts: float = 0.0

    def __str__(self) -> str:
        when = f"at {self.at:.1f}" if self.moment is Moment.TIME else f"at {self.moment.value} number {self.at:.0f}"
        whom = "the one at this moment" if self.target < 0 else f"number {self.target}"
        lasts = f", for {self.lasts:.0f}" if self.lasts else ""
        return f"{when}: {self.kind.value} ({whom}{lasts})"


@dataclass(frozen=True, slots=True)
class Schedule:
    """One simulated job, with its faults."""

    seed: int
    hosts: int
    ranks_per_host: int
    tasks: int
    backups: int
    placement: str
    epochs: int
    by_shutdown: bool
    every: int | None
    nondeterministic: bool
    holds_gil: bool
    slow: bool
    late: float
    link: float
    tag_bits: int
    stateless: frozenset[int] = frozenset()
    mismatch_at: int = -1
    mismatch_is_quiet: bool = False
    checkpoint_every: int = 0
    deciders: int = DECIDERS
    by_collective: bool = False
    lookahead: int = 0
    unprotected_at: int = -1
    """From this boundary on, rank 1 asks for lockstep."""
    differing: frozenset[int] | None = None
    """The tasks whose shared state differs from that of the others at times. None: the job has no shared state."""
    replicated: tuple[int, ...] = ()
    flips_at: int = -1
    """The tasks with a replicated object, and the boundary from which one replica is wrong."""
    raising: Raising | None = None
    slots: int = SLOTS
    on_disk_from: int | None = None
    """The first generation that keeps its snapshots on disk."""
    footprint: Footprint | None = None
    faults: tuple[Fault, ...] = field(default=())

    @property
    def ranks(self) -> int:
        """The number of ranks."""
        return self.hosts * self.ranks_per_host

    @property
    def has_small_state(self) -> bool:
        """Whether the ranks may ask for late snapshots."""
        return self.seed % 80 in (26, 32, 44, 49, 66, 72) and not self.lookahead and self.on_disk_from is None

    def is_on_disk(self, generation: int) -> bool:
        """Return True if a generation keeps its snapshots on disk."""
        return self.on_disk_from is not None and generation >= self.on_disk_from

    def without(self, fault: Fault) -> Schedule:
        """Return the same schedule without one fault."""
        return replace(self, faults=tuple(other for other in self.faults if other is not fault))

    def describe(self) -> str:
        """Describe the job and its faults in a few lines."""
        head = (
            f"seed {self.seed}: {self.tasks} tasks on {self.hosts} hosts of {self.ranks_per_host} ranks, "
            f"backups={self.backups}, placement={self.placement}, {self.epochs} epochs"
            f"{' by shutdown' if self.by_shutdown else ''}, protect_every={self.every}"
            f"{', not deterministic' if self.nondeterministic else ''}{', holding the GIL' if self.holds_gil else ''}"
            f"{f', checkpoint_every={self.checkpoint_every}' if self.checkpoint_every else ''}"
            f"{f', a mismatched graph from epoch {self.mismatch_at}' if self.mismatch_at >= 0 else ''}"
            f"{', which blocks no task' if self.mismatch_is_quiet else ''}"
            f"{', values travel by an allgather' if self.by_collective else ''}"
            f"{f', lookahead={self.lookahead}' if self.lookahead else ''}"
            f"{f', not protected from {self.unprotected_at}' if self.unprotected_at >= 0 else ''}"
            f"{'' if self.differing is None else f', shared state that differs in tasks {sorted(self.differing)}'}"
            f"{f', replicas in tasks {self.replicated}, wrong from {self.flips_at}' if self.replicated else ''}"
            f"{f', {self.raising}' if self.raising else ''}"
            f"{'' if self.slots == SLOTS else f', {self.slots} slots'}"
            f"{'' if self.on_disk_from is None else f', on disk from generation {self.on_disk_from}'}"
            f"{'' if self.footprint is None else f', {self.footprint}'}"
            f"{', only the first in line decide' if self.deciders == 1 else ''}"
        )
        return "\n".join([head, *(f"  {fault}" for fault in self.faults)])


ON_HOSTS = (Kind.KILL_HOST, Kind.CUT, Kind.KILL_KEEPER, Kind.SLEEP)
SUSPENSIONS = (Kind.SUSPEND, Kind.SUSPEND_ALL)
"""Faults that hit all hosts alike. No rank may be lost by them."""
_PACED = (4, 6, 8, 9, 12)
"""In the schedules whose seeds leave these remainders by 20, the ranks vote on snapshots."""
_MOVING = (4, 6, 11, 19)
"""In the schedules whose seeds leave these remainders by 40, tasks move."""
_AHEAD = (6, 12, 19, 24, 25, 28, 29, 36, 38)
"""In the schedules whose seeds leave these remainders by 40, the job has a lookahead."""
_SHARING = (6, 7, 9, 11, 12, 21, 23, 26, 27, 30)
"""In the schedules whose seeds leave these remainders by 40, the tasks have shared state."""
_MOMENTS = [moment for moment in Moment if moment not in (Moment.TIME, Moment.PIECES)]


def schedule(seed: int) -> Schedule:
    """Return the schedule of a seed. These jobs are so small that all sidecars would get the inventories."""
    plan = replace(_drawn(seed), deciders=1 if seed % 20 in (4, 6, 8, 9, 12) else DECIDERS)
    plan = _running_ahead(plan) if seed % 40 in _AHEAD else plan
    plan = _moving(plan) if seed % 40 in _MOVING else plan
    plan = _sharing(plan) if seed % 40 in _SHARING else plan
    plan = with_replicas(plan) if seed // 40 % 8 == 7 else plan
    plan = with_errors(plan) if seed // 40 % 16 in (9, 15) and plan.placement != "steps" else plan
    if seed // 40 % 16 in (11, 13) or seed // 640 % 10 in (5, 6):
        plan = _large(plan, is_on_disk=seed // 40 % 16 == 13 or seed // 640 % 10 == 6)
    if seed % 20 not in _PACED or plan.placement == "steps":
        return plan
    return replace(plan, every=None, by_collective=seed % 3 == 0 and plan.mismatch_at < 0)


def _large(plan: Schedule, *, is_on_disk: bool) -> Schedule:
    """Return a schedule with a large state. Its hosts may have little room beyond what they need at the start."""
    rng = random.Random(f"large {plan.seed}")
    plan = replace(plan, slots=FEW_SLOTS)
    if plan.placement == "steps":
        return plan
    if is_on_disk:
        plan = replace(plan, every=None, checkpoint_every=0, stateless=frozenset(), on_disk_from=rng.choice([0, 0, 1]))
    if rng.random() < 0.6:
        return plan

    hosts = [f"h{rank // plan.ranks_per_host}" for rank in range(plan.ranks)]
    first = initial_decision(dict(enumerate(hosts)), assign(plan.tasks, hosts, plan.backups, plan.placement))  # type: ignore[arg-type]
    sizes = tuple(TaskSize(nbytes + rng.randrange(2), nbytes) for nbytes in rng.choices([1, 2], k=plan.tasks))
    slots = ON_DISK if plan.is_on_disk(0) else FEW_SLOTS
    footprint = Footprint(sizes=sizes, rooms=dict.fromkeys(hosts, Room(0, 0)), slots=slots, own_slots=slots)
    needed = Usage.of(footprint, first).proven().rooms
    rooms = {host: Room(room.memory + rng.choice([0, 3, 6, 12]), 1000) for host, room in needed.items()}
    return replace(plan, footprint=replace(footprint, rooms=rooms))


def _running_ahead(plan: Schedule) -> Schedule:
    """Return a schedule with a lookahead. It is longer, and its faults come later, since a job begins in lockstep."""
    rng = random.Random(f"ahead {plan.seed}")
    more = rng.randint(5, 12)
    times = [fault.at + more * 3 * plan.link * rng.random() for fault in plan.faults]
    faults = [replace(f, at=at) if f.moment is Moment.TIME else f for f, at in zip(plan.faults, times, strict=True)]
    plan = replace(plan, lookahead=rng.choice([1, 2, 3, 4, 8]), epochs=plan.epochs + more, faults=tuple(faults))
    plan = replace(plan, by_shutdown=rng.random() < 0.7, tasks=plan.tasks + rng.choice([0, 3]))
    if rng.random() < 0.3:
        plan = replace(plan, every=rng.choice([4, 50]), checkpoint_every=0)
    if rng.random() < 0.15 or plan.mismatch_at >= 0:
        return replace(plan, mismatch_at=rng.randrange(plan.epochs), mismatch_is_quiet=rng.random() < 0.5)
    return replace(plan, unprotected_at=rng.randrange(plan.epochs)) if rng.random() < 0.15 else plan


def _moving(plan: Schedule) -> Schedule:
    """Return a schedule with moves. They come alone, among its other faults, or with deaths at their steps."""
    rng = random.Random(f"moving {plan.seed}")
    plan = replace(plan, epochs=plan.epochs + 4)
    times = [rng.random() * plan.epochs * 4 * plan.link for _ in range(rng.randint(1, 2))]
    moves = [Fault(Kind.MOVE, Moment.TIME, at) for at in times]
    moves += [Fault(Kind.MOVE, Moment.LAST, 1)] * (rng.random() < 0.2)  # a request that etcd has held up
    steps = [Moment.PUBLISH, Moment.DECIDE, Moment.DECIDED, Moment.ADOPT, Moment.RESTORED, Moment.REFILLED]
    within = [_fault(rng, plan, rng.choice(steps), rng.randint(1, 8), targeted=rng.random() < 0.5) for _ in range(2)]
    return replace(plan, faults=(*moves, *rng.choice([(), plan.faults, within[:1], within])))


def _sharing(plan: Schedule) -> Schedule:
    """Return a schedule with shared state, and with faults while its pieces are written."""
    rng = random.Random(f"sharing {plan.seed}")
    differing = frozenset(rng.sample(range(plan.tasks), rng.choice([0, 0, 1, plan.tasks])))
    times = [rng.randint(1, plan.hosts * plan.epochs) for _ in range(rng.choice([0, 1, 1, 2]))]
    faults = [_fault(rng, plan, Moment.PIECES, at, targeted=rng.random() < 0.2) for at in times]
    return replace(plan, differing=differing, stateless=frozenset(), faults=(*plan.faults, *faults))


def _drawn(seed: int) -> Schedule:
    rng = random.Random(seed)
    hosts = rng.randint(2, 5)
    epochs = rng.randint(3, 8)
    plan = Schedule(
        seed=seed,
        hosts=hosts,
        ranks_per_host=rng.choice([1, 1, 2, 2, 3]),
        tasks=rng.randint(2, 5),
        backups=min(rng.choice([0, 1, 1, 1, 1, 2]), hosts - 1),
        placement=rng.choice(["buddy", "buddy", "dedicated"]),
        epochs=epochs,
        by_shutdown=rng.random() < 0.4,
        every=rng.choice([1, 1, 1, 2, 3]),
        nondeterministic=rng.random() < 0.4,
        holds_gil=rng.random() < 0.3,
        slow=rng.random() < 0.4,
        late=0.05,
        link=rng.choice([1, 1, 3]),
        tag_bits=rng.choice([1, 2, 14]),
    )
    if rng.random() < 0.1:
        plan = replace(plan, stateless=frozenset(rng.sample(range(plan.tasks), rng.randint(1, plan.tasks))))
    if random.Random(~seed).random() < 0.25:
        plan = replace(plan, checkpoint_every=(plan.every or 1) * rng.choice([1, 1, 2]))
    if rng.random() < 0.01:
        plan = replace(plan, mismatch_at=rng.randrange(epochs), mismatch_is_quiet=seed % 2 == 0)
    faults = [_timed(rng, plan) for _ in range(rng.choice([0, 1, 1, 1, 2]))]
    faults += [_at_moment(rng, plan) for _ in range(rng.choice([0, 0, 1, 1, 2, 3]))]
    if rng.random() < 0.15:
        faults += _theme(rng, plan)
    elif rng.random() < 0.03:
        return _borrowing(rng, plan)
    elif rng.random() < 0.03:
        return _refilling(rng, plan)
    elif rng.random() < 0.03:
        return _concluding(rng, plan)
    chance = random.Random(f"late {seed}")
    if chance.random() < 0.02:
        return _writing_late(chance, plan)
    plan = replace(plan, faults=(*faults, *_killing_etcd(random.Random(seed + 0.5), plan), *_asleep(plan)))
    return _with_steps(plan) if seed % 10 == 7 else plan


def _with_steps(plan: Schedule) -> Schedule:
    """Return a schedule with the placement of `taskgraph.steps`: a task for each rank, and a snapshot in each epoch."""
    return replace(plan, placement="steps", tasks=plan.ranks, every=1, stateless=frozenset(), mismatch_at=-1)


def _killing_etcd(rng: random.Random, plan: Schedule) -> list[Fault]:
    """Return, for a few schedules, the death of a rank and kills of etcd during the recovery."""
    if rng.random() > 0.05:
        return []
    moments = [Moment.PUBLISH, Moment.DECIDE, Moment.DECIDED, Moment.DECIDED, Moment.ADOPT, Moment.STATUS]
    deaths = [
        Fault(Kind.KILL_ETCD, rng.choice(moments), rng.randint(1, 3), lasts=rng.choice([2.0, 10.0]))
        for _ in range(rng.randint(1, 3))
    ]
    loss = Fault(Kind.KILL_RANK, Moment.TIME, rng.random() * plan.epochs * 5 * plan.link, rng.randrange(plan.ranks))
    return [loss, *deaths]


def _asleep(plan: Schedule) -> list[Fault]:
    """Return, for a few schedules, a fault that suspends keepers or ranks."""
    rng = random.Random(f"asleep {plan.seed}")
    if rng.random() > 0.1:
        return []
    at = rng.random() * plan.epochs * 5 * plan.link
    kind = rng.choice([Kind.SLEEP, *SUSPENSIONS])
    return [Fault(kind, Moment.TIME, at, rng.randrange(plan.hosts), rng.choice([5.0, 25.0, 40.0, 100.0]))]


def _borrowing(rng: random.Random, plan: Schedule) -> Schedule:
    """Return a schedule in which a restore overwrites memory from which a slow message is still sent."""
    plan = replace(plan, hosts=4, ranks_per_host=1, tasks=4, backups=1, every=1, epochs=8, late=0.4, link=2)
    cut = Fault(Kind.CUT, Moment.COMMIT, rng.randint(4, 24), -1, rng.uniform(34.0, 60.0))
    return replace(plan, stateless=frozenset(), faults=(cut,))


def _theme(rng: random.Random, plan: Schedule) -> list[Fault]:
    """Return faults that rarely coincide by chance: a loss, then a fault that hits what depends on the survivors."""
    first = Fault(Kind.KILL_RANK, Moment.TIME, rng.random() * plan.epochs * 3, rng.randrange(plan.ranks))
    task = rng.randrange(plan.tasks)
    match rng.randrange(3):
        case 0:
            return [first, Fault(Kind.KILL_TASK, Moment.SAFE, rng.randint(2, plan.epochs + 1), task)]
        case 1:
            at = rng.randint(1, 6)
            return [
                replace(first, kind=Kind.KILL_HOST, target=first.target % plan.hosts),
                Fault(Kind.KILL_HOST, Moment.REFILLED, at),
                Fault(Kind.KILL_PRIMARY, Moment.REFILLED, at, task),
            ]
        case _:
            return [
                Fault(Kind.KILL_RANK, Moment.OVER, rng.randint(1, 3), rng.randrange(plan.ranks)),
                Fault(Kind.CUT, Moment.PUBLISH, rng.randint(1, 3), -1, rng.uniform(32.0, 60.0)),
            ]


def _refilling(rng: random.Random, plan: Schedule) -> Schedule:
    """Return a schedule in which one task is left only to a new backup, and another to an old one.

    The old one lacks the newest snapshot.
    """
    plan = replace(plan, hosts=5, ranks_per_host=1, tasks=2, backups=1, every=1, epochs=8, late=0.0)
    plan = replace(plan, placement="buddy", stateless=frozenset())
    at, task = rng.randint(1, 6), rng.randrange(2)
    backup = plan.hosts * task // 2 + 1
    faults = (
        Fault(Kind.KILL_HOST, Moment.SNAPSHOT, rng.randint(3, 12), backup),
        Fault(Kind.KILL_HOST, Moment.REFILLED, at),
        Fault(Kind.KILL_PRIMARY, Moment.REFILLED, at, 1 - task),
    )
    return replace(plan, faults=faults)


def _concluding(rng: random.Random, plan: Schedule) -> Schedule:
    """Return a schedule in which the root, cut off, finishes the job while others start a generation without it."""
    plan = replace(plan, hosts=3, ranks_per_host=1, backups=2, placement="buddy", every=1, stateless=frozenset())
    faults = (
        Fault(Kind.KILL_RANK, Moment.OVER, 1, rng.randint(1, 2)),
        Fault(Kind.CUT, rng.choice([Moment.LAST, Moment.OVER, Moment.PUBLISH]), 1, 0, rng.uniform(40.0, 75.0)),
    )
    return replace(plan, faults=faults)


def _writing_late(rng: random.Random, plan: Schedule) -> Schedule:
    """Return a schedule in which a host that was cut off writes to etcd while, or after, others decide.

    It writes an error of user code, or that a checkpoint is complete.
    """
    plan = replace(plan, hosts=4, ranks_per_host=1, backups=1, placement="buddy", every=1, stateless=frozenset())
    if rng.random() < 0.5:
        at = rng.random() * plan.epochs * 5 * plan.link
        dead, failing = rng.sample(range(plan.ranks), 2)
        faults = (
            Fault(Kind.RAISE, Moment.TIME, max(0.0, at - 4 * rng.random()), failing),
            Fault(Kind.KILL_RANK, Moment.TIME, at, dead),
            Fault(Kind.CUT, Moment.TIME, at + 2 * rng.random(), failing, rng.choice([4.0, 8.0, 15.0])),
        )
        return replace(plan, faults=faults)
    at = rng.randint(5, 8)  # the root is about to complete its second checkpoint
    cut = Fault(Kind.CUT, Moment.SAFE, at, 0, rng.uniform(60.0, 200.0))
    lost = Fault(Kind.KILL_TASK, Moment.SAFE, at + 1, rng.choice([1, 2]))
    return replace(plan, tasks=4, epochs=12, checkpoint_every=1, faults=(cut, lost))


def _timed(rng: random.Random, plan: Schedule) -> Fault:
    return _fault(rng, plan, Moment.TIME, rng.random() * plan.epochs * 5 * plan.link, targeted=True)


def _at_moment(rng: random.Random, plan: Schedule) -> Fault:
    moment = rng.choice(_MOMENTS)
    many = moment in (Moment.SNAPSHOT, Moment.COPY, Moment.COMMIT)
    return _fault(rng, plan, moment, rng.randint(1, 20 if many else 4), targeted=rng.random() < 0.5)


def _fault(rng: random.Random, plan: Schedule, moment: Moment, at: float, *, targeted: bool) -> Fault:
    kinds = [Kind.KILL_RANK] * 30 + [Kind.KILL_HOST] * 26 + [Kind.SUSPECT] * 10 + [Kind.STOP] * 8 + [Kind.CUT] * 12
    kinds += [Kind.OUTAGE] * 5 + [Kind.KILL_KEEPER] * 4 + [Kind.COMPACT] * 3 + [Kind.WIPE, Kind.RAISE]
    kind = rng.choice(kinds)
    on_hosts = kind in ON_HOSTS
    target = rng.randrange(plan.hosts if on_hosts else plan.ranks) if targeted else -1
    lasts = {
        Kind.STOP: rng.choice([5.0, 20.0, 60.0]),
        Kind.CUT: rng.choice([8.0, 40.0, 100.0, 1e7]),
        Kind.OUTAGE: rng.choice([5.0, 30.0, 100.0]),
    }.get(kind, 0.0)
    return Fault(kind, moment, at, target, lasts)


def large(ranks: int) -> Schedule:
    """Return a job of many ranks that loses a host, a rank and, while it recovers, another host."""
    hosts = max(4, ranks // 64)
    return Schedule(
        seed=1,
        hosts=hosts,
        ranks_per_host=ranks // hosts,
        tasks=ranks // hosts * hosts,
        backups=1,
        placement="buddy",
        epochs=4,
        by_shutdown=False,
        every=1,
        nondeterministic=False,
        holds_gil=False,
        slow=False,
        late=0.0,
        link=1,
        tag_bits=14,
        faults=(
            Fault(Kind.KILL_HOST, Moment.TIME, 20.0, hosts // 2),
            Fault(Kind.KILL_RANK, Moment.TIME, 22.0, 1),
            Fault(Kind.KILL_HOST, Moment.DECIDED, 1, hosts // 3),
        ),
    )

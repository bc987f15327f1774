"""Make the record of a job that has never run, to test what shows records at any size."""

from __future__ import annotations

import math
import random
from collections.abc import Collection
from dataclasses import replace

from taskgraph.core.protocol.pulse import JobPosition
from taskgraph.core.record import bounds
from taskgraph.core.record.model import (
    RECENT_S,
    Channel,
    Event,
    Kind,
    Point,
    RankRecord,
    Record,
    State,
    Times,
    Variable,
)
from taskgraph.ids import Rank

BEGAN_AT = 1_800_000_000.0
_SAMPLES_PER_S = 20
_STEPS_PER_S = 12.5
_SAVING = 0.01
_COMPUTING = 0.96
"""The share of its time that the slowest rank computes."""
_FAILURE_S = 6.0


def simulated_record(
    ranks: int = 4,
    *,
    ranks_per_host: int = 64,
    tasks_per_rank: int = 1,
    slow: Collection[Rank] = (),
    slower: float = 1.3,
    seconds: float = 3600.0,
    failures: int = 0,
    kind: Kind = "tg.run",
    state: State = "running",
    seed: int = 0,
) -> Record:
    """Return the record of a simulated job. The times of its ranks have the noise that sampling gives them.

    Parameters
    ----------
    slow, slower
        The ranks that compute longer than the others, and by which factor.
    seconds
        For how long the job has run.
    failures
        How many it has survived, each by a relaunch on as many ranks.
    """
    rng, tasks = random.Random(seed), ranks * tasks_per_rank
    usual = _COMPUTING / slower if slow else _COMPUTING
    history, events = _course(rng, seconds, failures, ranks)
    done, now = history[-1].steps, BEGAN_AT + seconds

    def tasks_of(rank: Rank) -> tuple[tuple[int, int], ...]:
        return ((rank * tasks_per_rank, (rank + 1) * tasks_per_rank),)

    def record_of(rank: Rank) -> RankRecord:
        computing = _COMPUTING if rank in slow else usual
        one = RankRecord(
            rank=rank,
            host=f"node{rank // ranks_per_host:03}",
            tasks=tasks_of(rank),
            backups=tasks_of((rank - ranks_per_host) % ranks) if ranks > ranks_per_host else (),
            memory_bytes=round(rng.gauss(900e6, 20e6)),
            seen_at=now,
            line="heat.py:38",
            sampled=_sample(rng, computing, seconds),
            recent=_sample(rng, computing, min(seconds, RECENT_S)),
        )
        if rng.random() < computing:
            return one
        return replace(
            one, activity="waiting", waits_for=f"task {(rank + 1) * tasks_per_rank % tasks}", line="heat.py:41"
        )

    sizes = {"u": 256 << 20, "u_next": 256 << 20, "model.layers[0].weight": 48 << 20, "residuals": 80_000, "dt": 8}
    tree = (Channel(task, (task - 1) // 2, "sum") for task in range(1, min(tasks, bounds.GRAPH_TASKS)))
    return Record(
        name="heat",
        id=f"{rng.getrandbits(64):016x}",
        kind=kind,
        command="heat.py --size 4096",
        state=state,
        began_at=BEGAN_AT,
        written_at=now,
        running_s=float(seconds),
        lost_s=math.fsum(one.cost_s for one in events if one.kind == "failure"),
        position=JobPosition("epoch" if kind == "graph" else "step", done, done if state == "finished" else 2 * done),
        num_tasks=tasks,
        checkpoint="/scratch/me",
        snapshot_at=max((one.at for one in events if one.kind == "boundary"), default=None),
        checkpoint_at=max((one.at for one in events if one.kind == "checkpoint"), default=None),
        failures=failures,
        boundaries=int(seconds // 20),
        checkpoints=int(seconds // 600),
        history=history,
        events=events,
        ranks=tuple(map(record_of, range(ranks))),
        variables=bounds.largest(Variable(name, nbytes * tasks, tasks) for name, nbytes in sizes.items()),
        channels=bounds.first_channels(tree) if kind == "graph" else (),
    )


def _sample(rng: random.Random, computing: float, seconds: float) -> Times:
    samples = seconds * _SAMPLES_PER_S
    seen = min(max(rng.gauss(computing, math.sqrt(computing * (1 - computing) / samples)), 0.0), 1 - _SAVING)
    return Times(seen * seconds, (1 - _SAVING - seen) * seconds, _SAVING * seconds, 0.0, samples)


def _course(
    rng: random.Random, seconds: float, failures: int, ranks: int
) -> tuple[tuple[Point, ...], tuple[Event, ...]]:
    """Return the history and the events of a job with a boundary every 20 s, and a checkpoint every 10 minutes."""
    due = [(at, "boundary") for at in range(20, int(seconds) + 1, 20)]
    due += [(at, "checkpoint") for at in range(600, int(seconds) + 1, 600)]
    due += [(int(seconds * (number + 1) / (failures + 1)), "failure") for number in range(failures)]
    due += [(round(seconds * number / bounds.POINTS), "point") for number in range(1, bounds.POINTS + 1)]
    steps, before = 0.0, 0
    history: tuple[Point, ...] = (Point(BEGAN_AT, 0),)
    events: tuple[Event, ...] = ()
    for second, what in sorted(set(due)):
        steps, before, at = steps + (second - before) * rng.gauss(_STEPS_PER_S, 0.2), second, BEGAN_AT + second
        if what == "point":
            history = bounds.with_point(history, Point(at, int(steps)))
        elif what == "failure":
            steps, rank = max(steps - _FAILURE_S * _STEPS_PER_S, 0), rng.randrange(ranks)
            text, details = f"rank {rank} was lost (killed by SIGKILL)", (("relaunch", "1"),)
            lost = Event(kind="failure", at=at, step=int(steps), cost_s=_FAILURE_S, text=text, details=details)
            events = bounds.with_event(events, replace(lost, ranks=(rank,)))
        elif what == "checkpoint":
            written = Event(kind="checkpoint", at=at, step=int(steps), cost_s=rng.uniform(8, 12), nbytes=ranks << 29)
            events = bounds.with_event(events, written)
        else:
            events = bounds.with_event(
                events, Event(kind="boundary", at=at, step=int(steps), cost_s=rng.gauss(0.2, 0.02))
            )
    return history, events

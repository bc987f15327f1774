"""Draw a job and its failures from a seed."""

import random
from collections import Counter
from dataclasses import dataclass, replace

from taskgraph.core.protocol import faults
from taskgraph.trace import DISK_POINTS

LOW_THRESHOLDS = {
    "FAR_BYTES": (4000, 6000),
    "PIECEWISE_BYTES": (4096, 8192),
    "LEAST_PIECE_BYTES": (1024, 5000),
    "MOST_PIECE_BYTES": (2048, 8192),
    "FAR_PIECE_BYTES": (1024, 5000),
    "MESSAGE_BYTES": (8192, 20_000),
    "HELD_BYTES": (0, 64),
    "REUSED_BYTES": (0, 64),
    "POOLED_BYTES": (1024,),
    "REAPED_BYTES": (4096,),
    "KEPT_BYTES": (8192,),
    "BESIDE_BYTES": (16, 512),
    "FRAMES": (2, 5),
    "FRAGMENTS": (32, 64),
    "RECEIPTS": (4,),
    "MAILBOX_VALUES": (2, 8),
    "MAILBOX_BYTES": (4096,),
    "COMPOSED_TASKS": (1, 2),
    "MANY_TASKS": (1,),
    "ORDERED_PROCESSORS": (4,),
    "ALIASES": (2,),
    "FANOUT": (2, 3),
    "ALL_OPEN": (0,),
    "RADIX": (2, 3),
    "SHORT_BYTES": (0, 16),
    "LONG_VALUE_BYTES": (16, 1024),
    "ANNOUNCED_BYTES": (16,),
    "LONG_ARRAY_BYTES": (16, 1024),
    "VERY_LONG_ARRAY_BYTES": (16, 1024),
    "SCAN_PIECE_BYTES": (512,),
    "LEAST_SCAN_PIECE_BYTES": (8,),
    "FEW_TASKS": (2,),
    "SMALL_BYTES": (0,),
    "SMALL_TASKS": (1,),
    "SMALL_BACKUP_BYTES": (0,),
    "CALLS_BYTES": (1, 200),
    "LARGE_STATE": (2048,),
    "TEMPORARY_BYTES": (1024,),
    "SHARED_BYTES": (16,),
    "BLOCK_BYTES": (1024,),
    "GIL_BYTES": (0,),
    "UNCACHED_BYTES": (4096,),
    "PAGED_SLOT_BYTES": (4096,),
    "HUGE_SLOT_BYTES": (64 << 10,),
    "LARGE_BASE_BYTES": (1024,),
    "RUNS": (2, 8),
    "PACKED_BYTES": (512, 2048),
    "STREAMED_BYTES": (0, 8192),
    "STREAM_PIECE_BYTES": (1024, 4096),
    "LONG_COPY_BYTES": (0, 4096),
    "LONG_RESULT_BYTES": (1024,),
    "EAGER_RESULT_BYTES": (0, 4096),
}
"""The values to which a seed may lower each threshold. `EAGER_BYTES` has to hold the longest header, so it stays."""

MIB = 1 << 17
"""The number of items in a MiB of a table."""
MOST_UNUSED_BYTES = 4 << 20
"""More shared memory outside all slots is a leak. Small slots wait for their next use, and files grow in steps."""


@dataclass(frozen=True, kw_only=True)
class Plan:
    """One run of the series. `model` says what its sizes mean.

    Attributes
    ----------
    level
        ``three`` or ``two`` slots, or ``disk``. For `tg.run` the first two stand for a small state and a large one.
    dissenters
        The tasks whose "shared" array differs from that of the others.
    faults, alarms
        Deaths at points of the engine, and at any instruction: (rank, epoch, seconds after that has begun).
    late
        The survivors that stay between two generations: (rank, arguments of `probes.be_late`).
    may_lose_state
        Whether more hosts may lose all their ranks than there are backups.
    """

    seed: int
    kind: str
    network: str
    ranks: int
    per_host: int
    backups: int
    level: str
    saves_each_epoch: bool
    checkpoint_every: int | None
    lookahead: int
    delay: int
    is_replicated: bool
    results: str
    tasks: int
    epochs: int
    width: int
    layers: int
    burst: int
    tables: list
    stride: int
    is_shared: bool
    dissenters: list
    has_objects: bool
    has_calls: bool
    has_letters: bool
    returns_tables: bool
    thresholds: dict
    has_small_state: bool = False
    faults: str = ""
    alarms: tuple = ()
    late: tuple = ()
    may_lose_state: bool = False

    @property
    def features(self):
        """The options that the series has to cover, in words."""
        flags = {
            "a snapshot after each epoch": self.saves_each_epoch,
            "checkpoints": self.checkpoint_every,
            "lookahead": self.lookahead,
            "delays": self.delay,
            "replicated state": self.is_replicated,
            "results='main'": self.results == "main",
            "late survivors": self.late,
            "a kill at any instruction": self.alarms,
        }
        named = [f"level {self.level}", f"backups={self.backups}", f"over {self.network}"]
        return {f"{self.kind}: {name}" for name in [*named, *(name for name, is_set in flags.items() if is_set)]}

    def without_failures(self):
        return replace(self, faults="", alarms=(), late=())


def draw(seed, *, is_large=False):
    """Return a tiny job with low thresholds, or one with 20 to 200 MiB on a rank and the real ones."""
    rng = random.Random(f"{seed} {is_large}")
    is_graph = seed % 3 != 2
    level = rng.choice(["two", "two", "two", "disk"] if is_large else ["three", "three", "two", "two", "disk"])
    ranks, per_host = rng.choice([(3, 1), (4, 1), (4, 1), (4, 1), (5, 1), (6, 2)])
    tasks = rng.choice([ranks - 1, ranks, ranks + 1, 2 * ranks, 3 * ranks if is_graph else ranks])
    every = seed % 2 == 0
    tables = _large_tables(rng, tasks, ranks) if is_large else [rng.choice([1, 700, 20_000]) for _ in range(tasks)]
    plan = Plan(
        seed=seed,
        kind="graph" if is_graph else "run",
        network=rng.choice(["TCP", "UCX"]),
        ranks=ranks,
        per_host=per_host,
        backups=rng.choice([1, 2]),
        level=level,
        saves_each_epoch=every,
        checkpoint_every=rng.choice([2, 5]) if level == "disk" or rng.random() < 0.4 else None,
        lookahead=rng.choice([0, 0, 1, 4]) * is_graph,
        delay=rng.choice([0, 0, 1, 3]) * is_graph,
        is_replicated=is_graph and rng.random() < 0.4,
        results=rng.choice(["all", "main"]) if is_graph else "all",
        tasks=tasks,
        epochs=rng.randint(10, 18 if is_graph else 12),
        width=rng.choice([3, 3000, 150_000] if is_large else [3, 200, 900, 3000]),
        layers=rng.choice([1, 2, 8]),
        burst=rng.choice([1, 1, 40 if is_graph else 12]),
        tables=tables,
        stride=rng.choice([4096, 5000] if is_large else [256, 300, 5000]),
        is_shared=is_graph and rng.random() < 0.4,
        dissenters=rng.sample(range(tasks), rng.choice([0, 1, 2])),
        has_objects=rng.random() < 0.3,
        has_calls=rng.random() < 0.2,
        has_letters=rng.random() < 0.4,
        returns_tables=rng.random() < 0.6 and sum(tables) < 400 * MIB,
        thresholds={} if is_large else _low_thresholds(rng, level),
    )
    return _with_failures(rng, _with_small_state(rng, plan) if is_graph and not is_large and seed % 8 == 1 else plan)


def _with_small_state(rng, plan):
    """Return a plan in which all ranks have small state. By chance alone, that would hardly ever happen."""
    sizes = {"tables": [1] * plan.tasks, "width": min(plan.width, 200), "lookahead": 0, "delay": 0}
    sizes |= {"has_small_state": True, "is_replicated": False}
    low = {name: value for name, value in plan.thresholds.items() if not name.startswith(("SMALL", "LARGE_STATE"))}
    return replace(plan, level="three", has_objects=False, has_calls=rng.random() < 0.5, thresholds=low, **sizes)


def _large_tables(rng, tasks, ranks):
    """Give the first rank 20 to 200 MiB, and some others as much."""
    per_rank = -(-tasks // ranks)
    most = rng.choice([20, 25, 40, 80, 200]) * MIB // per_rank
    return [most if task < per_rank else rng.choice([1, 1000, MIB, most // 3, most]) for task in range(tasks)]


def _low_thresholds(rng, level):
    low = {name: rng.choice(values) for name, values in LOW_THRESHOLDS.items() if rng.random() < 0.75}
    if level == "two":
        low["LARGE_STATE"] = LOW_THRESHOLDS["LARGE_STATE"][0]
    elif level == "three":
        low.pop("LARGE_STATE", None)
    return low


def _with_failures(rng, plan):
    hosts = [str(rank // plan.per_host) for rank in range(plan.ranks)]
    while True:
        drawn = faults.draw(rng, hosts, plan.epochs, rng.choice([1, 2, 2, 3]), hosts=plan.per_host > 1)
        emptied, victims = _emptied_hosts(drawn, hosts)
        if emptied <= plan.backups or rng.random() < (0.7 if plan.checkpoint_every else 0.1):
            break
    if rng.random() < 0.25:  # all at the same moment
        drawn = [replace(one, epoch=drawn[0].epoch, phase="commit.received", nth=1) for one in drawn]
    if plan.level == "disk":
        drawn = [replace(one, phase=rng.choice(DISK_POINTS)) if "replicate" in one.phase else one for one in drawn]

    # A rank may never reach a late or a rare point, so the first death comes where that is certain.
    first, alarms = replace(drawn[0], epoch=min(drawn[0].epoch, plan.epochs - 6), nth=1), ()
    if first.action == "kill" and rng.random() < 0.4:
        alarms, drawn = ((first.rank, first.epoch, rng.uniform(0.0001, 0.02)),), drawn[1:]
    else:
        drawn = [first, *drawn[1:], replace(first, epoch=plan.epochs - 2, phase="commit.received")]

    survivors = sorted(set(range(plan.ranks)) - victims)
    late = tuple(
        (rank, (rng.uniform(0, 0.3), rng.uniform(0, 0.3), rng.choice([1, 3, 10, 10**9])))
        for rank in survivors
        if rng.random() < 0.3
    )
    return replace(
        plan, faults="; ".join(map(str, drawn)), alarms=alarms, late=late, may_lose_state=emptied > plan.backups
    )


def _emptied_hosts(drawn, hosts):
    """Return how many hosts may lose all their ranks, and the ranks that may die."""
    victims = set()
    for fault in drawn:
        host = hosts[fault.rank] if fault.host is None else str(fault.host)
        victims |= {fault.rank} if fault.action == "kill" else {rank for rank, one in enumerate(hosts) if one == host}
    dead = Counter(hosts[rank] for rank in victims)
    return sum(count == hosts.count(host) for host, count in dead.items()), victims

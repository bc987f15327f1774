"""The simulated world: a clock, a queue of events, messages, etcd and faults. All randomness comes from the seed."""

from __future__ import annotations

import heapq
import random
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Any

from taskgraph._native.commits.fast_commit import FastCommit
from taskgraph.core.engine.sidecar import job_end
from taskgraph.core.program_needs import OF_RUN, OF_STEPS
from taskgraph.core.protocol import etcd_keys
from taskgraph.core.protocol.decision import Decision, initial_decision
from taskgraph.core.protocol.failover import Failover
from taskgraph.core.protocol.fast_member import FastMember
from taskgraph.core.protocol.placement import assign
from taskgraph.ids import SidecarId
from tests.simulator import rescues
from tests.simulator.checkpoints import Checkpoints
from tests.simulator.checks import Checks, Violation
from tests.simulator.errors import Errors
from tests.simulator.etcd import Etcd
from tests.simulator.faults import LEASE, Faults
from tests.simulator.main_thread import MainThreads
from tests.simulator.moves import Moves
from tests.simulator.on_disk import OnDisk
from tests.simulator.parts import Host, Rank, Sidecar
from tests.simulator.pieces import Pieces
from tests.simulator.schedules import Moment, Schedule
from tests.simulator.sidecars import MS, Sidecars

MOST_EVENTS = 60_000
RUN = "ours"


class World:
    """The simulation of one schedule.

    Attributes
    ----------
    error
        The invariant that was violated, or None.
    story
        A log of the events, if requested.
    """

    def __init__(self, schedule: Schedule, *, tell: bool = False, most_events: int = MOST_EVENTS) -> None:
        self.schedule = schedule
        self.rng = random.Random(schedule.seed + 1_000_000_007)
        self.now = 0.0
        self._heap: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._count = 0
        self._most_events = most_events
        self._tell = tell
        self.story: list[str] = []
        self.stats: Counter[str] = Counter()
        self.error: str | None = None
        self.fifo: dict[tuple[int, int], float] = defaultdict(float)
        self.hosts = [Host(f"h{number}", number) for number in range(schedule.hosts)]
        self.ranks = [self._make_rank(number) for number in range(schedule.ranks)]
        self.etcd = Etcd(self)
        self.checks = Checks(self)
        self.faults = Faults(self)
        self.checkpoints = Checkpoints(self)
        self.on_disk = OnDisk(self)
        self.errors = Errors(self)
        self.moves = Moves(self)
        self.pieces = Pieces(self)
        self.sidecars = Sidecars(self)
        self.main = MainThreads(self)
        self.decoded: dict[tuple[str, bytes], Any] = {}
        self.all_sidecars: list[Sidecar] = []

    def _make_rank(self, number: int) -> Rank:
        plan = self.schedule
        host = self.hosts[number // plan.ranks_per_host]
        epochs = None if plan.by_shutdown else plan.epochs
        grids = {"every": plan.every, "checkpoint_every": plan.checkpoint_every or None}
        rank = Rank(number, host, FastMember(number, host.name, epochs=epochs, **grids, fast_commit=FastCommit))
        host.ranks.append(rank)
        return rank

    # ---- time ----

    def after(self, delay: float, what: Callable[..., None], *args: Any) -> None:
        """Call `what` after a delay."""
        self._count += 1
        heapq.heappush(self._heap, (self.now + delay, self._count, what, args))

    def delay(self, scale: float = 1.0) -> float:
        """Return a random duration: mostly short, sometimes very long."""
        x = self.rng.random()
        if x < 0.8:
            return scale * (0.1 + x)
        return scale * (3 * x if x < 0.95 else 12 * x)

    def log(self, text: str, *args: Any) -> None:
        """Add a line to the log of events."""
        if self._tell:
            self.story.append(f"{self.now:9.2f}  {text % args if args else text}")

    # ---- the run ----

    def play(self) -> World:
        """Run the schedule to its end, and check the result."""
        self._begin()
        played = 0
        try:
            while self._heap and played < self._most_events:
                self.now, _, what, args = heapq.heappop(self._heap)
                played += 1
                what(*args)
                if played % rescues.EVERY == 0:
                    rescues.try_rescue(self, played // rescues.EVERY)
            self.checks.judge(played >= self._most_events)
        except Violation as violation:
            self.error = str(violation)
            self.log("!! %s", self.error)
        self.stats["events"] = played
        return self

    def _begin(self) -> None:
        plan = self.schedule
        hosts = [rank.host.name for rank in self.ranks]
        layout = assign(plan.tasks, hosts, plan.backups, plan.placement)  # type: ignore[arg-type]
        first = initial_decision(dict(enumerate(hosts)), layout, stateless=plan.stateless, lookahead=plan.lookahead)
        self.log("layout %s on hosts %s", layout.replicas, {h.name: [r.number for r in h.ranks] for h in self.hosts})
        self.etcd.keys["run"] = RUN.encode()
        self.etcd.keys[etcd_keys.decision_key(0)] = first.encode()
        if plan.footprint is not None:
            self.etcd.keys.update(etcd_keys.publish_footprint(plan.footprint, 0).entries)
        for host in self.hosts:
            self.etcd.keys[etcd_keys.host_key(host.name)] = b""
        for host in self.hosts:
            self.add_sidecar(host, None)
            for rank in host.ranks:
                rank.sidecar = self.add_sidecar(host, rank)
        self.checks.decided(self.decode(etcd_keys.decision_key(0), first.encode()).decision)  # type: ignore[union-attr]
        self.faults.arm()

    def add_sidecar(self, host: Host, rank: Rank | None) -> Sidecar:
        """Start a sidecar. It begins by reading all keys."""
        plan = self.schedule
        who = SidecarId(attempt_id=RUN, host=host.name, rank=None if rank is None else rank.number)
        failover = Failover(
            who,
            backups=plan.backups,
            needs=OF_STEPS if plan.placement == "steps" else OF_RUN,
            placement=plan.placement,  # type: ignore[arg-type]
            lease_s=LEASE / MS,
            deciders=plan.deciders,
        )
        sidecar = Sidecar(who, host, rank, failover, job_end.first_state(who))
        sidecar.watches_inventories = plan.hosts + plan.ranks_per_host <= plan.deciders
        self.all_sidecars.append(sidecar)
        self.etcd.watch(sidecar)
        return sidecar

    def happens(self, moment: Moment, who: Rank | Sidecar | None) -> None:
        """Inject the faults that the schedule has for this moment."""
        self.faults.happens(moment, who)

    def decode(self, key: str, value: bytes) -> etcd_keys.JobEvent | None:
        """Decode a value of etcd. Results are cached for speed."""
        found = self.decoded.get((key, value))
        if found is None:
            found = self.decoded[key, value] = etcd_keys.decode_key(key, value)
        return found

    def newest(self) -> Decision:
        """Return the newest decision."""
        return self.checks.decisions[max(self.checks.decisions)]

"""The simulated etcd: slow transactions, late but ordered watches, outages, wipes and compactions.

If a schedule kills etcd, it behaves like a single member before version 3.5.5. Such a member answers clients and
notifies watchers before a write is in its log, so it may forget the write when it restarts. A sidecar trusts an answer
only once a read that started afterwards has been answered (`taskgraph.core.etcd.channel`, `etcd_watch`). The
simulation treats both as one event. Only tombstones and inventories are delivered earlier
(`etcd_keys.is_rewritten_if_lost`).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from taskgraph.core.protocol import etcd_keys, outage
from taskgraph.core.protocol.etcd_keys import INVENTORIES, Write
from tests.simulator.parts import Sidecar
from tests.simulator.schedules import Kind, Moment

if TYPE_CHECKING:
    from tests.simulator.world import World

FOR_EVER = 1e7
LEASE = 30.0

Batch = list[tuple[str, bytes | None]]
Keys = dict[str, bytes]


@dataclass(slots=True, eq=False)
class Revision:
    """One change of the store, the keys before it, and the time at which it is in the log."""

    batch: Batch
    before: Keys
    logged_at: float
    forgotten: bool = False


@dataclass(slots=True, eq=False)
class Watcher:
    """The watch of a sidecar.

    Attributes
    ----------
    revision
        Everything up to this revision has been delivered. None: the watch reads everything again.
    streams
        Whether it is connected to the etcd process that runs now.
    unsure
        The term of the etcd process that may still lose changes which have been delivered, or None.
    """

    sidecar: Sidecar
    revision: int | None = None
    streams: bool = True
    unsure: int | None = None


class Etcd:
    """The key-value store and its watchers."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.keys: Keys = {}
        self.down_until = 0.0
        self._watchers: list[Watcher] = []
        self._is_killed = any(fault.kind is Kind.KILL_ETCD for fault in world.schedule.faults)
        self._term = 0
        self._log: list[Revision] = []

    # ---- failures ----

    def compact(self) -> None:
        """Make every watch miss pending events and read everything again."""
        for watcher in self._watchers:
            self._read_anew(watcher)

    def wipe(self) -> None:
        """Delete all keys."""
        self._change([(key, None) for key in self.keys])

    def kill(self, lasts: float) -> None:
        """Kill and restart etcd. It forgets the changes that are not in its log."""
        world = self._world
        self._term += 1
        self.down_until = max(self.down_until, world.now + lasts)
        while self._log and self._log[-1].logged_at > world.now:
            lost = self._log.pop()
            lost.forgotten = True
            self.keys = lost.before
            world.checks.forgotten.update(lost.batch)
            world.stats["forgotten"] += 1
            world.log("etcd forgets %s", [key for key, _ in lost.batch])
        for watcher in self._watchers:
            watcher.streams = False
            self._connect(watcher)
        world.after(lasts + LEASE, self._settle_leases)

    def _settle_leases(self) -> None:
        """Expire leases whose expiry was forgotten, and make keepers renew leases whose renewal was forgotten."""
        for host in self._world.hosts:
            if not host.leased:
                self.expire(host.name)
            elif etcd_keys.host_key(host.name) not in self.keys:
                self.renew(host.name)

    # ---- watches ----

    def watch(self, sidecar: Sidecar) -> None:
        """Deliver all keys to a sidecar, and then every change."""
        watcher = Watcher(sidecar)
        self._watchers.append(watcher)
        self._read_anew(watcher)

    def watch_inventories(self, sidecar: Sidecar) -> None:
        """Extend the watch of a sidecar to the inventories: it reads everything again."""
        sidecar.watches_inventories = True
        watcher = next(watcher for watcher in self._watchers if watcher.sidecar is sidecar)
        watcher.revision = None
        self._read_anew(watcher)

    def _connect(self, watcher: Watcher) -> None:
        """Resume a watch after the last revision that it has delivered, as soon as it can reach etcd."""
        world, sidecar = self._world, watcher.sidecar
        blocked = max(self.down_until, sidecar.host.cut_until)
        if watcher.streams or not sidecar.runs or blocked >= FOR_EVER:
            return
        if world.now < blocked:
            world.after(blocked - world.now + world.delay(), self._connect, watcher)
            return
        watcher.streams = True
        sidecar.seen += 1  # ends the earlier stream
        if watcher.revision is None or watcher.unsure is not None or watcher.revision > len(self._log):
            self._read_anew(watcher)
            return
        for number, revision in enumerate(self._log[watcher.revision :], watcher.revision + 1):
            self._tell(watcher, revision.batch, None, number)

    def _read_anew(self, watcher: Watcher) -> None:
        if watcher.sidecar.runs and watcher.streams:
            watcher.sidecar.seen += 1  # earlier events are no longer delivered
            watcher.revision = None
            self._tell(watcher, None, dict(self.keys), len(self._log))

    def _tell(self, watcher: Watcher, batch: Batch | None, everything: Keys | None, revision: int) -> None:
        world, sidecar = self._world, watcher.sidecar
        if not sidecar.watches_inventories:
            if batch and all(key.startswith(INVENTORIES) for key, _ in batch):
                return
            everything = everything and {key: value for key, value in everything.items() if key < INVENTORIES}
        is_rewritten_if_lost = batch is not None and all(etcd_keys.is_rewritten_if_lost(key) for key, _ in batch)
        at = max(sidecar.watch_at + 1e-6, world.now + world.delay(0.7), self.down_until, sidecar.host.cut_until)
        if self._is_killed and not is_rewritten_if_lost:
            at = max(at + world.delay(0.3), self._logged_at())
        sidecar.watch_at = at
        if at >= FOR_EVER:
            return
        news = (sidecar.seen, batch, everything)
        world.after(at - world.now, self._deliver, watcher, is_rewritten_if_lost, self._term, revision, news)

    def _deliver(
        self,
        watcher: Watcher,
        is_rewritten_if_lost: bool,
        term: int,
        revision: int,
        news: tuple[int, Batch | None, Keys | None],
    ) -> None:
        if (is_rewritten_if_lost or outage.is_lasting(term, self._term)) and news[0] == watcher.sidecar.seen:
            watcher.revision = revision
            watcher.unsure = term if is_rewritten_if_lost else None
            self._world.sidecars.news(watcher.sidecar, *news)

    # ---- transactions ----

    def transact(self, sidecar: Sidecar, write: Write, answer: Callable[[bool], None]) -> None:
        """Execute a transaction of a sidecar after some time."""
        self._world.after(self._world.delay(0.5), self._arrive, sidecar, write, answer)

    def _arrive(self, sidecar: Sidecar, write: Write, answer: Callable[[bool], None]) -> None:
        world = self._world
        blocked = max(self.down_until, sidecar.host.cut_until)
        if blocked >= FOR_EVER:
            return
        if world.now < blocked:
            world.after(blocked - world.now + world.delay(), self._try_again, sidecar, write, answer)
            return
        if not sidecar.runs and world.rng.random() < 0.5:
            return
        done = self.apply(write)
        if world.rng.random() < 0.03:  # the answer is lost: the sidecar repeats a transaction that was executed
            world.after(world.delay(3), self._try_again, sidecar, write, answer)
            return
        is_rewritten_if_lost = all(
            etcd_keys.is_rewritten_if_lost(key, sidecar.watches_inventories) for key in write.entries
        )
        term, logged_in = self._term, 0.0 if is_rewritten_if_lost else max(0.0, self._logged_at() - world.now)

        def answered() -> None:
            if is_rewritten_if_lost or outage.is_lasting(term, self._term):
                answer(done)
            else:
                self._try_again(sidecar, write, answer)

        world.after(logged_in + world.delay(0.3), answered)

    def _try_again(self, sidecar: Sidecar, write: Write, answer: Callable[[bool], None]) -> None:
        """Repeat a transaction without an answer, unless the sidecar has withdrawn it."""
        wait = self._world.sidecars.asleep(sidecar)
        if wait > 0 and sidecar.runs:
            self._world.after(wait + 1e-6, self._try_again, sidecar, write, answer)
        elif sidecar.failover.stands(write):
            self._arrive(sidecar, write, answer)

    def apply(self, write: Write) -> bool:
        """Execute a transaction now if its conditions hold. Return True if it was executed."""
        found = self.keys.get("run")
        world = self._world
        if not etcd_keys.belongs(None if found is None else found.decode(), "ours"):
            return False
        if any(key in self.keys for key in write.absent):
            return False
        self._change(list(write.entries.items()), write)
        for key in write.entries:
            if key.endswith("/decision"):
                world.happens(Moment.DECIDED, None)
            elif key == etcd_keys.STATUS:
                world.happens(Moment.STATUS, None)
        return True

    def expire(self, host: str) -> None:
        """Expire the lease of a host."""
        if etcd_keys.host_key(host) in self.keys:
            self._change([(etcd_keys.host_key(host), None)])

    def renew(self, host: str) -> None:
        """Create the key of a host again, under a new lease."""
        if "run" in self.keys:
            self._change([(etcd_keys.host_key(host), b"")])

    def _change(self, batch: Batch, write: Write | None = None) -> None:
        world = self._world
        if self._is_killed:
            revision = Revision(batch, dict(self.keys), max(self._logged_at(), world.now) + world.delay(0.5))
            self._log.append(revision)
            if write is not None:
                world.after(revision.logged_at - world.now, self._logged, revision, write)
        elif write is not None:
            world.checks.written(write, self.keys)
        for key, value in batch:
            if value is None:
                self.keys.pop(key, None)
            else:
                self.keys[key] = value
        for watcher in self._watchers:
            if watcher.sidecar.runs and watcher.streams:
                self._tell(watcher, batch, None, len(self._log))

    def _logged(self, revision: Revision, write: Write) -> None:
        """Check a write once it is in the log."""
        if not revision.forgotten:
            self._world.checks.written(write, revision.before)

    def _logged_at(self) -> float:
        """Return the time at which all changes are in the log."""
        return self._log[-1].logged_at if self._log else 0.0

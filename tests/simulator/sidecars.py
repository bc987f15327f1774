"""The simulated sidecars: they receive events, ask `core.protocol`, and execute its actions, each step later."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from taskgraph.core.engine.sidecar import job_end
from taskgraph.core.protocol import etcd_keys, failover
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.etcd_keys import JobEvent, Write, decode_deleted_key
from taskgraph.core.protocol.failover import HostState
from taskgraph.core.protocol.inventory import SnapshotRange
from taskgraph.core.protocol.tombstone import Evidence
from tests.simulator.parts import Sidecar
from tests.simulator.schedules import Moment

if TYPE_CHECKING:
    from tests.simulator.world import World

JUMP = 15.0
"""A sidecar that has slept for this long notices it."""
MS = 1000.0
"""The simulated time is in milliseconds."""


class Sidecars:
    """The sidecars of all ranks and keepers."""

    def __init__(self, world: World) -> None:
        self._world = world

    # ---- events ----

    def news(self, sidecar: Sidecar, seen: int, batch: list[tuple[str, bytes | None]] | None, everything: Any) -> None:
        """Deliver a change in etcd to a sidecar. It is processed once the sidecar's thread can run."""
        if sidecar.runs and seen == sidecar.seen:
            sidecar.inbox.append((batch, everything))
            self.pump(sidecar)

    def asleep(self, sidecar: Sidecar) -> float:
        """Return how long the thread cannot run: its process is stopped, or the main thread holds the GIL.

        A sidecar that wakes from a long sleep notes that before anything else.
        """
        rank = sidecar.rank
        until = sidecar.asleep_until if rank is None else max(rank.stopped_until, rank.gil_until)
        if until <= self._world.now and sidecar.was_suspended:
            sidecar.was_suspended = False
            self.obey(sidecar, sidecar.failover.after_suspension())
        return until - self._world.now

    def sleep(self, sidecar: Sidecar, until: float) -> None:
        """Let a sidecar sleep, with its process or alone."""
        sidecar.asleep_until = until
        sidecar.was_suspended = sidecar.was_suspended or until - self._world.now > JUMP

    def pump(self, sidecar: Sidecar) -> None:
        """Process the changes that have been delivered."""
        world = self._world
        if not sidecar.runs or not sidecar.inbox:
            return
        wait = self.asleep(sidecar)
        if wait > 0:
            world.after(wait + world.delay(), self.pump, sidecar)  # it may have to reconnect
            return
        while sidecar.inbox:
            batch, everything = sidecar.inbox.popleft()
            if everything is not None:
                self._take_life(sidecar, everything)
                self.obey(sidecar, sidecar.failover.resync(self._read(everything.items())))
            else:
                self._take_life(sidecar, dict(batch), partial=True)
                self.obey(sidecar, sidecar.failover.process(self._read(batch)))
        if sidecar.failover.decides and not sidecar.watches_inventories:
            world.etcd.watch_inventories(sidecar)

    def _read(self, batch: Iterable[tuple[str, bytes | None]]) -> list[JobEvent]:
        read = [decode_deleted_key(key) if value is None else self._world.decode(key, value) for key, value in batch]
        return [item for item in read if item is not None]

    def _take_life(self, sidecar: Sidecar, entries: dict[str, bytes | None], *, partial: bool = False) -> None:
        events: list[job_end.EndEvent] = []
        if not partial or "run" in entries:
            found = entries.get("run")
            events.append(job_end.RunIsAbsent() if found is None else job_end.RunIsOurs())
        if entries.get("status") is not None:
            events.append(job_end.StatusSeen(Ending.decode(entries["status"])))  # type: ignore[arg-type]
        for event in events:
            sidecar.state, action = job_end.step(sidecar.state, event)
            if action is job_end.EndAction.DELIVER:
                self._deliver(sidecar, event.ending)  # type: ignore[union-attr]
            if action is job_end.EndAction.LOSE_ETCD:  # the next failure ends the job; here it comes at once
                self._deliver(sidecar, Ending(status=1, message="etcd is wiped, and there was a failure"))

    def _deliver(self, sidecar: Sidecar, ending: Ending) -> None:
        if sidecar.rank is not None:
            self._world.main.ended(sidecar.rank, ending)

    # ---- actions ----

    def obey(self, sidecar: Sidecar, ordered: Iterable[failover.FailoverAction]) -> None:
        """Execute the actions of a sidecar in order, each some time after the last."""
        sidecar.acts.extend(ordered)
        self._next(sidecar)

    def _next(self, sidecar: Sidecar) -> None:
        if sidecar.acts and not sidecar.acting:
            sidecar.acting = True
            self._world.after(self._world.delay(0.05), self._act, sidecar)

    def _act(self, sidecar: Sidecar) -> None:
        world = self._world
        if not sidecar.runs:
            return
        wait = self.asleep(sidecar)
        if wait > 0:
            world.after(wait + 1e-6, self._act, sidecar)
            return
        sidecar.acting = False
        _DO[type(sidecar.acts[0])](self, sidecar, sidecar.acts.popleft())
        self._next(sidecar)

    def _fence_and_publish(self, sidecar: Sidecar, act: failover.FenceAndPublish) -> None:
        self._raise_floor(sidecar, act)
        self._world.happens(Moment.PUBLISH, sidecar)
        self._world.after(self._world.delay(0.05), self._publish, sidecar, act.generation)

    def _publish(self, sidecar: Sidecar, generation: int) -> None:
        if sidecar.runs:
            host = sidecar.host
            self._world.pieces.free_unrestorable(host)
            self._world.checks.published(host)
            found = tuple(SnapshotRange(range(slot.id.task, slot.id.task + 1), *slot.id[1:]) for slot in host.whole())
            state = HostState(found, host.commit_point, host.over, host.entered)
            self.obey(sidecar, sidecar.failover.publish(generation, state))

    def _raise_floor(self, sidecar: Sidecar, act: failover.RaiseFloor | failover.FenceAndPublish) -> None:
        sidecar.host.floor = max(sidecar.host.floor, act.generation)

    def _abort(self, sidecar: Sidecar, act: failover.Abort) -> None:
        for rank in sidecar.host.ranks:
            if rank.runs and rank.abort < act.generation:
                rank.abort = act.generation
                self._world.after(self._world.delay(0.1), self._world.main.poll, rank)

    def _transact(self, sidecar: Sidecar, act: failover.Transact) -> None:
        if sidecar.failover.stands(act.write):
            self.transact(sidecar, act.write)

    def transact(self, sidecar: Sidecar, write: Write) -> None:
        """Execute a transaction in etcd, and pass the answer to the failover code."""
        if etcd_keys.host_key(sidecar.host.name) in write.absent:
            self._world.checks.bad("a sidecar reports its own host as silent", str(sidecar.who))
        if any(key.endswith("/decision") for key in write.entries):
            self._world.happens(Moment.DECIDE, sidecar)

        def answer(done: bool) -> None:
            if sidecar.runs:
                self.obey(sidecar, sidecar.failover.answered(write, done))

        self._world.etcd.transact(sidecar, write, answer)

    def _wait(self, sidecar: Sidecar, act: failover.Wait) -> None:
        self._world.after(act.delay_s * MS, self._do_later, sidecar, act.work)

    def _do_later(self, sidecar: Sidecar, work: failover.DelayedWork) -> None:
        if not sidecar.runs:
            return
        wait = self.asleep(sidecar)
        if wait > 0:
            self._world.after(wait + 1e-6, self._do_later, sidecar, work)
        else:
            self.obey(sidecar, sidecar.failover.delay_passed(work))

    def _adopt(self, sidecar: Sidecar, act: failover.Adopt) -> None:
        if sidecar.rank is not None:
            sidecar.rank.offered = (act.decision, sidecar.failover.history)
            self._world.after(self._world.delay(0.1), self._world.main.poll, sidecar.rank)

    def _leave_dead(self, sidecar: Sidecar, act: failover.LeaveDead) -> None:
        if sidecar.rank is not None and sidecar.rank.left is None:
            self._world.log("rank %d was declared dead, and leaves with status %d", sidecar.rank.number, act.status)
            sidecar.rank.left = act.status

    # ---- evidence ----

    def report_dead(self, sidecar: Sidecar, ranks: Iterable[int], evidence: Evidence) -> None:
        """Let a sidecar find out that ranks are dead."""
        if sidecar.runs:
            wait = self.asleep(sidecar)
            if wait > 0:
                self._world.after(wait + 1e-6, self.report_dead, sidecar, tuple(ranks), evidence)
            else:
                self.obey(sidecar, sidecar.failover.report_dead(ranks, evidence))


_DO: dict[type, Any] = {
    failover.FenceAndPublish: Sidecars._fence_and_publish,
    failover.RaiseFloor: Sidecars._raise_floor,
    failover.Abort: Sidecars._abort,
    failover.Transact: Sidecars._transact,
    failover.Wait: Sidecars._wait,
    failover.Adopt: Sidecars._adopt,
    failover.LeaveDead: Sidecars._leave_dead,
}

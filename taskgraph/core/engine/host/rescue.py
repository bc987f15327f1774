"""Write the snapshots that a job has left in shared memory as a checkpoint, without its ranks or its program.

One process does this for each host: its keeper, Slurm's sweeper, or an errand of the supervisor. By then there is no
MPI and no etcd, so the hosts meet in the checkpoint store:

1. Each host waits until the run is over. Having no ranks does not show that, since the host may only be cut off.
2. Each host reports its snapshots, in a note in the store.
3. One host reads the reports, and publishes a plan (`taskgraph.core.protocol.rescue`). The first plan counts.
4. Each host writes the files that the plan gives it. The last one to finish writes the manifest.

The heartbeat that the run has left in the store is the permit for all this. It is gone if the job has ended in order,
if the user has deleted the checkpoints, or if a later run has begun. A later run waits while the pulse changes
(`taskgraph.core.protocol.single_run`), and the rescue ends by removing the heartbeat and the notes.

Any step can be repeated, so one process may continue the rescue of another that was killed.

A thousand hosts may do this at once, and a parallel file system has one server for all their metadata. So what every
host does must not depend on the number of hosts: only the planner lists or reads the notes of all.
"""

from __future__ import annotations

import hashlib
import json
import logging
import math
import secrets
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from taskgraph.core.checkpoints.heartbeat import first_heartbeat, signs_of
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.checkpoints.task_files import TaskFiles
from taskgraph.core.engine.host.left_snapshots import RescueOrder, newest_epoch, read_snapshots, recorded_commit
from taskgraph.core.protocol import typed_json
from taskgraph.core.protocol.attempts import are_of_one_run
from taskgraph.core.protocol.checkpoints import Manifest, Name, in_order, number_of
from taskgraph.core.protocol.inventory import HostInventory
from taskgraph.core.protocol.on_disk import recorded_status
from taskgraph.core.protocol.rescue import PulseWatch, RescuePlan, plan_rescue
from taskgraph.core.protocol.resume_after_relaunch import InheritedSnapshots
from taskgraph.core.protocol.single_run import BEAT_S, LEAVE_S, SILENT_S, Heartbeat, ProcessSigns, silence_limit_s
from taskgraph.core.snapshots.slots import SlotDir
from taskgraph.core.system.host_directory import HostDir
from taskgraph.errors import CheckpointError
from taskgraph.ids import Host

log = logging.getLogger(__name__)

_POLL_S = 0.1
_TURN_S = 3.0
"""While there is no plan, one more host becomes a planner at this interval, in case the earlier ones have died."""
_LATE_S = 0.7
"""How long a plan waits for further reports if it can do without them, in seconds. A lost host never sends one."""
_MISSING_S = 10.0
"""How long it waits if it cannot, in seconds."""
_PLAN, _PLANNER, _REPORT, _DONE, _BEATER = "plan", "planner-", "report-", "done-", "beater-"


class _Revoked(Exception):
    """The heartbeat of the run is gone, so this rescue has ended, or must not go on."""


class Rescue:
    """The part of one host in a rescue. Its methods raise `CheckpointError` if the store fails.

    Attributes
    ----------
    deadline
        When to give up, by `time.monotonic`. Slurm drains a node whose processes are still writing after SIGKILL.
    """

    def __init__(self, directory: HostDir, order: RescueOrder) -> None:
        self._directory, self._order = directory, order
        self._template = Manifest.decode(order.manifest.encode())
        self._store = CheckpointStore(order.url, self._template.job, patience_s=0)
        self._id = hashlib.sha256(order.host.encode()).hexdigest()[:16]
        self._run = self._template.name.run
        self._reports: dict[str, tuple[Host, InheritedSnapshots]] = {}
        self._is_revoked = False
        self.deadline = math.inf

    @property
    def url(self) -> str:
        """The place of the checkpoints."""
        return self._order.url

    def wait_for_end(
        self, silent_s: Callable[[], float | None] = lambda: None, is_over: Callable[[], bool] = lambda: False
    ) -> bool:
        """Wait until the run is over. Return False if it goes on without this host, or needs no rescue.

        Parameters
        ----------
        silent_s
            Returns after how many seconds without a heartbeat the run counts as dead, even if it has processes.
            None: the rules for a later run apply.
        is_over
            Returns True if the caller knows it.
        """
        me, began = first_heartbeat("", alone=True), time.monotonic()
        heartbeat, changed_at, read_at = self._heartbeat(), began, -math.inf
        while heartbeat is not None and (now := time.monotonic()) < self.deadline:
            signs = signs_of(heartbeat, me)
            if is_over() or signs is ProcessSigns.GONE:
                return True
            if now >= read_at + _pause_s(now - began):
                if self._store.runs.rescue_pulse(heartbeat.run):
                    return True
                last, read_at = heartbeat, now
                if (heartbeat := self._store.runs.heartbeat(last.run) or self._heartbeat()) is None:
                    break
                changed_at = changed_at if heartbeat == last else now
            limit_s = silent_s()
            is_silent = read_at - changed_at > (limit_s or silence_limit_s(heartbeat))
            if is_silent and (limit_s or signs is not ProcessSigns.LIVES):
                return True
            if limit_s is None and (is_silent or changed_at - began > LEAVE_S):
                break
            time.sleep(_POLL_S)
        return False

    def write(self, hosts: int | None = None) -> None:
        """Save this host's part of the newest boundary. Call this when the run is over.

        Parameters
        ----------
        hosts
            How many hosts take part, if that is known.
        """
        if (heartbeat := self._heartbeat()) is None:
            return
        self._run, plan = heartbeat.run, None
        try:
            with self._beating():
                self._report()
                plan = self._agree(hosts or self._order.hosts)
                is_complete = plan is not None and self._carry_out(plan)
            if is_complete or not self._store.runs.sees_heartbeat(self._run):
                raise _Revoked
        except _Revoked:
            self._store.runs.remove_heartbeat(
                self._run
            )  # this host may have written a note after the others were removed
            if plan is not None and self._store.manifest(name := self._name(plan)) is None:
                self._store.remove(name)

    def outcome(self) -> Manifest | None:
        """Wait while other hosts write, and return the checkpoint from which the next run resumes, if there is one."""
        pulse, changed_at = b"", (began := time.monotonic())
        while (now := time.monotonic()) < min(changed_at + SILENT_S, self.deadline):
            if not (newer := self._store.runs.rescue_pulse(self._run)):
                break
            if newer != pulse:
                pulse, changed_at = newer, now
            time.sleep(_pause_s(now - began))
        return self._newest(self._store.survey().complete)

    def has_finished(self) -> bool:
        """Return whether this run of the job has finished, or a later one of the same command has."""
        found, own = self._store.survey(), self._template
        later = [one for one in found.complete if one.written > own.written and one.facts.command == own.facts.command]
        return any(manifest.origin in found.finished for manifest in (own, *later))

    def announce_end(self) -> None:
        """Tell the other hosts that Slurm is ending the batch job, unless the run is already over."""
        if (heartbeat := self._heartbeat()) is not None:
            self._store.runs.announce_end(heartbeat.run)

    def is_end_announced(self) -> bool:
        """Return whether another host has called `announce_end`."""
        runs = self._store.runs
        if not runs.sees_heartbeat(self._run) and (heartbeat := self._heartbeat()) is not None:
            self._run = heartbeat.run
        return runs.is_end_announced(self._run)

    # ---- the steps ----

    def _report(self) -> None:
        directory = self._directory
        held = read_snapshots(directory, self._order.attempt + 1, recorded_commit(directory), newest_epoch(directory))
        inventory = HostInventory(self._order.host, held.snapshots, held.commit_point, held.entered)
        content = json.dumps([held.generation, held.history]).encode() + b"\n" + inventory.encode()
        self._store.runs.put_rescue_note(self._run, _REPORT + self._id, content)

    def _agree(self, hosts: int) -> RescuePlan | None:
        """Return the plan, after making it if no other host does. None: there is nothing to write, or no time."""
        runs, began = self._store.runs, time.monotonic()
        changed_at, turn, is_planner = began, -1, False
        while self._goes_on():
            if content := runs.decision(self._run, _PLAN):
                return typed_json.loads(RescuePlan, content)
            now = time.monotonic()
            if not is_planner and now >= began + (turn + 1) * _TURN_S:
                turn += 1
                is_planner = self._is_chosen(f"{_PLANNER}{turn}")
            if is_planner:
                if self._read_reports():
                    changed_at = time.monotonic()
                waited_s = math.inf if len(self._reports) >= hosts else now - changed_at
                if waited_s >= _LATE_S and self._propose(is_last_try=waited_s >= _MISSING_S):
                    continue
            time.sleep(_POLL_S if is_planner else _pause_s(now - began))
        return None

    def _is_chosen(self, role: str) -> bool:
        """Apply for a role that goes to the first host that asks, and return whether this host has it."""
        runs, own = self._store.runs, self._id.encode()
        if not (chosen := runs.decision(self._run, role)):
            runs.propose(self._run, role, own)
        return (chosen or runs.decision(self._run, role)) == own

    def _read_reports(self) -> bool:
        """Read the reports that have arrived. Return whether there were any."""
        known = len(self._reports)
        for note in self._store.runs.rescue_notes(self._run) - self._reports.keys():
            if note.startswith(_REPORT) and (content := self._store.runs.rescue_note(self._run, note)):
                head, _, rest = content.partition(b"\n")
                (generation, history), found = json.loads(head), HostInventory.decode(rest)
                pairs = tuple(map(tuple, history))
                held = InheritedSnapshots(found.snapshots, found.commit_point, generation, pairs, found.entered)
                self._reports[note] = found.host, held
        return len(self._reports) > known

    def _propose(self, *, is_last_try: bool) -> bool:
        """Publish a plan and return True, or end the rescue if no plan can save anything."""
        held = dict(self._reports.values())
        order, tasks = self._order, self._template.num_tasks
        plan = plan_rescue(held, tasks, order.lookahead, saves_end=order.saves_end) if held else None
        if plan is not None and self._is_worth(plan):
            self._store.runs.propose(self._run, _PLAN, typed_json.dumps(plan))
            return True
        if plan is not None or is_last_try:
            log.info("hosts %s hold nothing that is newer than the last checkpoint", ", ".join(sorted(held)))
            if not self._store.runs.decision(self._run, _PLAN):
                raise _Revoked
        return False

    def _is_worth(self, plan: RescuePlan) -> bool:
        found = self._store.survey()
        newest = self._newest(found.complete) or self._template
        is_newer = plan.boundary > max(newest.name.boundary, self._template.name.boundary)
        return is_newer and self._template.origin not in found.finished

    def _carry_out(self, plan: RescuePlan) -> bool:
        """Write the files of this host. Return whether they were the last, and the checkpoint is complete."""
        if self._order.host not in plan.writers:
            return False
        name, tasks = self._name(plan), range(self._template.num_tasks)
        self._store.prepare(name)
        files = TaskFiles(self._store, SlotDir.open(self._directory.slots), len(tasks))
        if not files.write(name, plan.tasks_of(self._order.host), self._goes_on):
            why = "there was no time left" if time.monotonic() >= self.deadline else "they are gone"
            raise CheckpointError(f"the snapshots on {self._order.host} were not written: {why}")
        for own, other in plan.meetings(self._order.host):
            self._store.runs.put_rescue_note(self._run, _DONE + own, b"done")
            if not self._store.runs.rescue_note(self._run, _DONE + other):
                return False
        sizes = self._store.arrived(name, tasks, has_base=False)
        if len(sizes) < len(tasks):
            return False
        # The number is taken before the last look at the heartbeat. A run that begins later takes a higher one.
        number = number_of(self._run, self._store.survey().complete)
        if self._heartbeat() is None:
            raise _Revoked
        ran_out = plan.boundary == self._template.epochs and not plan.exit_status
        self._store.complete(
            replace(
                self._template,
                name=name,
                number=number,
                history=dict(plan.history),
                written=time.time(),
                sizes=tuple(sizes[task] for task in tasks),
                exit_status=recorded_status(plan.exit_status, ran_out=ran_out),
                after_error=True,  # the state may be what has ended the job, so it displaces no other checkpoint
            )
        )
        log.info("checkpoint %s is complete", name)
        return True

    # ---- the store ----

    def _goes_on(self) -> bool:
        """Return False if the time of the rescue is up, and raise if its permit is gone."""
        if self._is_revoked:
            raise _Revoked
        return time.monotonic() < self.deadline

    @contextmanager
    def _beating(self) -> Iterator[None]:
        """Show that the rescue is under way, and watch its permit. The writer must not wait for these requests."""
        over, watch = threading.Event(), PulseWatch(self._id.encode())

        def beat() -> None:
            while not self._is_revoked:
                with suppress(CheckpointError):  # another host may just have finished, and removed the notes
                    self._renew_pulse(watch)
                if over.wait(BEAT_S):
                    return
                with suppress(CheckpointError):
                    self._is_revoked = not self._store.runs.sees_heartbeat(self._run)

        self._is_revoked = False
        thread = threading.Thread(target=beat, name="taskgraph-rescue-beat", daemon=True)
        thread.start()
        try:
            yield
        finally:
            over.set()
            thread.join(SILENT_S)

    def _renew_pulse(self, watch: PulseWatch) -> None:
        pulse = self._store.runs.rescue_pulse(self._run)
        if not pulse or watch.is_own(pulse) or ((role := watch.vacancy(pulse)) and self._is_chosen(_BEATER + role)):
            self._store.runs.show_rescue(self._run, (self._id + secrets.token_hex(8)).encode(), is_first=not pulse)

    def _heartbeat(self) -> Heartbeat | None:
        """Return the heartbeat of the run. A later attempt of a supervisor may have written it."""
        found = self._store.runs.heartbeats(lambda run: are_of_one_run(run, self._run))
        return found[max(found)] if found else None

    def _name(self, plan: RescuePlan) -> Name:
        return Name(plan.boundary, self._run, plan.generation)

    def _newest(self, manifests: Iterable[Manifest]) -> Manifest | None:
        """Return the newest checkpoint of this computation."""
        own = [manifest for manifest in manifests if manifest.origin == self._template.origin]
        return next(iter(in_order(own, frozenset())), None)


def _pause_s(waited_s: float) -> float:
    """Return how long a host that has waited so long pauses before it asks the store again."""
    return min(max(_POLL_S, waited_s / 2), BEAT_S)

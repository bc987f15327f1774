"""What a supervisor does about failed attempts: find the host that is to blame, save the work, ask for another run."""

from __future__ import annotations

import hashlib
import shlex
from collections.abc import Callable, Sequence
from contextlib import suppress

from taskgraph.config import from_environment
from taskgraph.core.checkpoints.place import locate
from taskgraph.core.protocol.ending import STOPPED_EARLY
from taskgraph.core.protocol.host_failure import HostFailure
from taskgraph.core.protocol.relaunch import EndedAttempt
from taskgraph.core.protocol.strength import Plan, is_same_host
from taskgraph.core.rank.start.inheritance import held_here
from taskgraph.errors import TaskgraphError
from taskgraph.ids import Epoch
from taskgraph.launch.broken_hosts import RUNS, broken_hosts, first_failure, has_progressed
from taskgraph.launch.hosts import is_this_machine
from taskgraph.launch.lone_rank import MAYBE_MISLED, MISLED
from taskgraph.launch.supervisor.errands import collect_failures, rescue_snapshots
from taskgraph.launch.supervisor.launch import Launch
from taskgraph.launch.supervisor.running import Running


class LacksHosts(TaskgraphError):
    """The hosts that work cannot run the job."""


class Aftermath:
    """Acts between the attempts of a run, and after its last one.

    Attributes
    ----------
    broken
        The hosts whose devices are broken, by the names that the launch has for them.
    """

    def __init__(self, launch: Launch, say: Callable[[str], None]) -> None:
        self._launch, self._say = launch, say
        self._saved: dict[int, Epoch | None] = {}
        self._place = from_environment("checkpoint", launch.environ)
        self.broken: list[str] = []

    def failure_in(self, running: Running, ended: EndedAttempt) -> HostFailure | None:
        """Return on which host an attempt has failed, if that is known."""
        attempt = running.attempt
        may_have_notes = (
            attempt.has_state or attempt.has_devices or self._launch.torch or self._launch.is_on_this_machine
        )
        if ended.boundary is not None or ended.met or not may_have_notes or ended.interrupted:
            return attempt.latest_job().failure()
        running.end()
        try:
            return first_failure(collect_failures(self._launch, running.plan, attempt))
        except TaskgraphError as error:
            self._say(f"cannot tell on which host the launch failed: {error}")
            return None

    def suspect_variables(self, running: Running, ended: EndedAttempt) -> None:
        """Hide the launcher's variables if they have made the only rank fail, or say that they may have."""
        if ended.reached or ended.interrupted or not self._launch.has_lone_rank or self._launch.hides_variables:
            return
        if ended.failure is not None and ended.failure.is_of_launcher:
            self._launch.is_misled = True
            self._say(MISLED)
        elif ended.status == 1 and not running.attempt.latest_job().has_exited_early:  # before it imported taskgraph
            self._say(MAYBE_MISLED)

    def leave_out_broken(self, attempts: Sequence[EndedAttempt], last: Running) -> None:
        """Let the next plans do without the broken hosts of the last one, if others can take their place.

        Raises
        ------
        LacksHosts
            None can, and the device of such a host is broken.
        """
        for name, failure in broken_hosts(attempts).items():
            for host in [host for host in last.plan.ranks_of if _is(name, host) and host not in self._launch.left_out]:
                if failure.is_of_device:
                    self.broken.append(host)
                if not (why := self._why_needed(host, last)):
                    self._launch.left_out.add(host)
                elif failure.is_of_device:
                    raise LacksHosts(f"the device of {host} stays broken, and {why}")

    def require_room(self, plan: Plan, last: Running) -> None:
        """Raise `LacksHosts` if a plan has fewer hosts than the tasks of the job have been found to need."""
        hosts, checkpoint = last.attempt.latest_job().lack_of_room()
        hosts = min(hosts, len(last.plan.ranks_of))  # several hosts of the job may be one for the launcher
        if len(plan.ranks_of) < hosts:
            self._place = self._place or checkpoint
            raise LacksHosts(
                f"the tasks need the memory of {hosts} hosts, and the job has only {len(plan.ranks_of)} left: reserve "
                "another with --spare-hosts"
            )

    def fewer_ranks(self, last: Running, ranks: int) -> int | None:
        """Return with how many of its ranks a job goes on from a checkpoint, since it lacks hosts. None: it ends."""
        launch = self._launch
        if launch.min_ranks is None or any(map(is_this_machine, self.broken)):
            return None
        launch.left_out.update(self.broken)
        room = sum(launch.room(launch.hosts_now(())).values())
        if room >= ranks:
            return None
        if room < launch.min_ranks:
            self._say(
                f"the remaining hosts have devices for only {room} of the {launch.min_ranks} ranks required by "
                "--min-ranks"
            )
            return None
        if last.attempt.next().has_state and self.save(last) is None:
            self._say("--min-ranks needs a checkpoint to resume from, but there is none: pass --checkpoint")
            return None
        return room

    def _why_needed(self, host: str, last: Running) -> str:
        room = self._launch.room(self._launch.hosts_now(()))
        if is_this_machine(host):
            return "'taskgraph run' itself is on that host"
        if sum(room.values()) - room.get(host, 0) < last.plan.ranks:
            return "the job has no spare host: reserve one with --spare-hosts"
        pulse = last.attempt.latest_job().last_pulse()
        if not last.attempt.next().has_state or (pulse is not None and pulse.has_copies) or self.save(last):
            return ""
        return "only that host has its snapshots: set backups=1 or checkpoint="

    def save(self, last: Running, advice: str = ": run the same command to resume from the checkpoint") -> Epoch | None:
        """Write the snapshots that the hosts hold as a checkpoint. Return its boundary; None if there is none."""
        attempt = last.attempt.next()
        if attempt.number not in self._saved and (held := held_here(attempt)):
            self._place, self._saved[attempt.number] = held[0][1].url, None
            last.end()
            try:
                self._saved[attempt.number] = rescue_snapshots(self._launch, last.plan, attempt)
            except TaskgraphError as error:
                self._say(f"the last snapshots could not be saved: {error}")
            if self._saved[attempt.number]:
                self._say(f"the work so far is saved{advice}")
        return self._saved.get(attempt.number)

    def status_after_fault(self, attempts: Sequence[EndedAttempt], saved: Epoch | None) -> int:
        """Return the status of a run that its hardware has ended: `STOPPED_EARLY`, unless another run is in vain."""
        if not self._place:
            return 1
        try:
            runs = _count_run(self._place, self._launch, has_progressed(attempts, saved))
        except Exception as error:  # each filesystem has its own
            self._say(
                "not requesting a requeue, because the number of runs cannot be recorded at the checkpoint location: "
                f"{error}"
            )
            return 1
        if runs >= RUNS:
            self._say(f"{runs} runs in a row ended with a hardware fault and made no progress")
            return 1
        self._say(f"this is a hardware fault; exiting with status {STOPPED_EARLY} so that the job can be requeued")
        return STOPPED_EARLY


def _is(name: str, host: str) -> bool:
    return is_same_host(host, name) or (is_this_machine(host) and is_this_machine(name))


def _count_run(url: str, launch: Launch, has_progressed: bool) -> int:
    """Return how many runs in a row have made no progress. A file counts them for each command."""
    place = locate(url, launch.environ)
    task = [launch.environ.get(name, "") for name in ("TASKGRAPH_NAME", "SLURM_ARRAY_TASK_ID", "PBS_ARRAY_INDEX")]
    command = shlex.join([*launch.program, *task]).encode(errors="surrogateescape")
    path, runs = f"{place.path}/.fruitless-{hashlib.sha256(command).hexdigest()[:12]}", 0
    with suppress(FileNotFoundError, ValueError):
        runs = int(place.fs.cat_file(path))
    runs = 0 if has_progressed else runs + 1
    if 0 < runs < RUNS:
        place.fs.makedirs(place.path, exist_ok=True)
        place.fs.pipe_file(path, str(runs).encode())
    else:
        with suppress(FileNotFoundError):
            place.fs.rm_file(path)
    return runs

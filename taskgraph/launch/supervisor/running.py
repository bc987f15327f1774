"""An attempt whose launcher runs: start it, tell whether it hangs, and end it.

Batch systems send SIGTERM to all processes of a job at once, as terminals do SIGINT, and a launcher would kill the
ranks before they have written a checkpoint. So the launcher runs with both blocked, and is ended by SIGHUP.

Under ``nohup`` the launcher has a session of its own. It handles SIGHUP whatever it has inherited, so it must not get
the one that a shell sends to the process group of the supervisor.
"""

from __future__ import annotations

import signal
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import replace

from taskgraph.core.engine.host.roster import read_roster
from taskgraph.core.engine.host.stale_runs import remove_left_by_launcher
from taskgraph.core.engine.host.start_cleanup import killed_ranks
from taskgraph.core.protocol.relaunch import EndedAttempt, from_hydra
from taskgraph.core.protocol.strength import Plan
from taskgraph.core.rank.start import inheritance
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.system.launcher import has_lost_rank
from taskgraph.core.system.mpi_files import LeftFile
from taskgraph.core.system.process_handle import killed_for_memory
from taskgraph.core.system.processes import Process, Watch, alive, blocked, has_outlived_children, tied
from taskgraph.core.system.rank_status import RankStatusTable
from taskgraph.core.system.user_directory import shared_memory
from taskgraph.ids import TaskId
from taskgraph.launch.supervisor.attempt import Attempt
from taskgraph.launch.supervisor.launch import Command
from taskgraph.launch.supervisor.standard_input import standard_input

LEAVE_S = 5.0
"""How long processes may take to end by themselves, in seconds."""


def ignores_hangups() -> bool:
    """Return whether this process was started by ``nohup``, or in another way that ignores SIGHUP."""
    return signal.getsignal(signal.SIGHUP) is signal.SIG_IGN


class Running:
    """Starts the launcher of an attempt. The kernel kills it when this thread ends.

    Attributes
    ----------
    started_at
        When, in seconds since 1970.
    """

    def __init__(self, attempt: Attempt, plan: Plan, command: Command, environ: Mapping[str, str]) -> None:
        self.attempt, self.plan, self.command = attempt, plan, command
        self._files: set[LeftFile] = set()
        attempt.note_crowding(plan.crowding)
        environ = {**environ, "TASKGRAPH_SUPERVISED": attempt.encode()}
        if attempt.number and "SLURM_JOB_ID" in environ:  # else srun waits for the CPUs of an earlier attempt
            environ["SLURM_OVERLAP"] = "1"
        self.started_at, self._memory_kills = time.time(), killed_for_memory()
        with blocked(signal.SIGTERM), blocked(signal.SIGINT), standard_input() as stdin:
            line = tied(command.line)
            self.launcher = subprocess.Popen(line, env=environ, stdin=stdin, start_new_session=ignores_hangups())

    @property
    def computes(self) -> bool:
        """Whether the job has begun in this attempt, and nothing shows that the attempt is ending."""
        job = self.attempt.latest_job()
        return job.has_begun and not job.is_paused and self.launcher.returncode is None and not job.outcome(0).loss

    def wait(self, seconds: float) -> None:
        """Wait up to `seconds` for the launcher to exit. `subprocess` would poll, and take CPU time from ranks."""
        with closing(Watch()) as watch:
            if (process := Process.of(self.launcher.pid)) is not None and self.launcher.poll() is None:
                watch.add(process)
                watch.wait(seconds)
        self.launcher.poll()

    def ranks_here(self) -> list[Process]:
        """Return the live ranks of the last job on this machine."""
        ranks = []
        for directory in _directories(self.attempt.latest_job()):
            with suppress(OSError):
                roster = read_roster(directory)
                ranks += [entry.process for entry in roster if alive(entry.process)]
                self._files.update(file for entry in roster for file in entry.files)
        return ranks

    def why_hung(self) -> str | None:
        """Return why the launcher may never end by itself. None: it has ranks that can run."""
        job, pid = self.attempt.latest_job(), self.launcher.pid
        is_deserted = not self.ranks_here() and not job.has_running_programs()
        if is_deserted and (job.has_begun or (self.command.keeps_children and has_outlived_children(pid))):
            return "no rank is left on this machine"
        is_meeting = job.is_starting and not any(_directories(job))
        if is_meeting and (job.lost_drivers() if self.command.is_hydra else has_lost_rank(pid)):
            return "a rank exited before it reached the start of the job"
        if is_meeting and self._misses_rank_of_earlier_job(job):
            return "the next job waits for a rank that has died"
        return None

    def _misses_rank_of_earlier_job(self, job: Attempt) -> bool:
        """Return whether MPI needs a rank whose death the launcher has not seen, as a container may hide it."""
        return job.job > 0 and job.is_starting and not self.command.survives and job.has_deaths

    def has_killed_rank(self) -> bool:
        """Return whether a rank of this machine was killed while it started, or one that it waits for."""
        job = self.attempt.latest_job()
        is_noted = self.command.is_hydra and job.is_starting and "" in job.lost_drivers()
        return (
            is_noted or self._misses_rank_of_earlier_job(job) or bool(killed_ranks(shared_memory(), self.launcher.pid))
        )

    def outcome(self, status: int, interrupted: int) -> EndedAttempt:
        """Return what is known of the attempt, given the status of its launcher."""
        job = self.attempt.latest_job()
        ended = replace(job.outcome(status, interrupted), is_out_of_memory=killed_for_memory() > self._memory_kills)
        if self.command.is_hydra:
            ended = from_hydra(ended, has_exited_early=job.has_exited_early)
        # Directories of hosts exist only once the ranks have found each other.
        return replace(ended, met=any(_directories(job)), working=_working(job))

    def end(self, patience_s: float = LEAVE_S) -> int:
        """End the launcher, and return its status. SIGHUP comes first: it lets it end its ranks on other hosts."""
        self.launcher.send_signal(signal.SIGHUP)
        with suppress(subprocess.TimeoutExpired):
            self.launcher.wait(patience_s)
        self.launcher.kill()
        status = self.launcher.wait()
        remove_left_by_launcher(self._files | self.attempt.left_files())
        return status


def _directories(attempt: Attempt) -> Iterator[HostDir]:
    for directory, spec in inheritance.directories(shared_memory(), attempt.supervisor_id):
        if spec.attempt == attempt:
            yield directory


def _working(attempt: Attempt) -> frozenset[TaskId]:
    """Return the tasks whose code the ranks of this machine ran when they ended."""
    found: set[TaskId] = set()
    for directory in _directories(attempt):
        with suppress(OSError, ValueError), closing(RankStatusTable.open(directory.rank_status)) as status:
            found.update(work[0] for work in map(status.working, range(len(status))) if work is not None)
    return frozenset(found)

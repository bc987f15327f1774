"""Handle a batch job that ends before its program has produced its result.

The ranks and the batch script are gone by then, so one sweeper acts for them. It collects evidence from Slurm and from
the job's output files, requeues the job if a lost host was the cause, and appends a message to the output. Without that
message, the output could simply stop with no explanation.
"""

from __future__ import annotations

import glob
import os
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import TYPE_CHECKING

from taskgraph.core.checkpoints.series import note_requeue
from taskgraph.core.protocol import requeue
from taskgraph.core.rank.sweeper.step import SweeperSpec
from taskgraph.core.system import slurm
from taskgraph.errors import TaskgraphError
from taskgraph.notices import line_start, notice

if TYPE_CHECKING:
    from taskgraph.core.engine.host.rescue import Rescue
    from taskgraph.core.protocol.checkpoints import Manifest

_NOTICE_S = 0.5
"""How long after our SIGTERM Slurm may write its cancellation notice, in seconds. It signals the steps one by one."""
_ANSWER_S = 3.0
"""How long a host may take to respond before it counts as lost, in seconds."""
_TAIL = 16 << 20
"""How many bytes at the end of an output file are searched."""


class _Output:
    """An output file of the batch job, without the lines that it already contained when this object was created.

    Those lines may come from an earlier run. If `is_whole` is true, they are included.
    """

    def __init__(self, path: str, *, is_whole: bool = False) -> None:
        self.path, self.is_whole = path, is_whole
        self._start = (0 if is_whole else os.path.getsize(path)) if os.path.isfile(path) else None

    def lines(self) -> Iterator[str]:
        """Yield the lines. Raises OSError if they cannot be read."""
        if self._start is None:
            raise FileNotFoundError(self.path)
        with open(self.path, "rb") as file:
            size = os.fstat(file.fileno()).st_size
            file.seek(max(self._start if self._start <= size else 0, size - _TAIL))
            yield from (line.decode(errors="replace") for line in file)

    def append(self, message: str) -> bool:
        """Add a message. Return False if that fails."""
        with suppress(OSError):
            if self._start is not None:
                with open(self.path, "a", encoding="utf-8") as file:
                    start = line_start(f"/proc/self/fd/{file.fileno()}") or ""
                    return bool(file.write(f"{start}{notice(message)}\n"))
        return False


class MissingResult:
    """Collects evidence about the end of the batch job on one host.

    The sweeper on the first host acts on its evidence. If that host is lost, the sweeper on the second host does.

    Attributes
    ----------
    problem
        Why the rescue has failed on this host, if it has.
    has_lost_first_host
        Whether this sweeper stands in for the sweeper on the first host, because that host is lost.
    """

    def __init__(self, spec: SweeperSpec, environ: Mapping[str, str]) -> None:
        self._spec, self._environ = spec, environ
        # Slurm 26.05 may number the tasks by the network's topology, but still runs the script on the first host.
        host = environ.get("SLURMD_NODENAME", "")
        self._position = spec.hosts.index(host) if host in spec.hosts else int(environ.get("SLURM_PROCID", "0"))
        self._outputs: list[_Output] = []
        self._is_batch_job = bool(spec.script_output) or environ.get("ENVIRONMENT") == "BATCH"
        self._lost: Future[list[str]] | None = None
        self.problem = ""
        self.has_lost_first_host = False

    def begin(self) -> None:
        """Record the current length of the output files, so that only later output is searched."""
        if self.is_leader:
            self._outputs = [_Output(self._spec.script_output), _Output(self._spec.launcher_output)]

    @property
    def is_leader(self) -> bool:
        """Whether this is one of the two sweepers that query Slurm. The others do not, since sites rate-limit users."""
        return self._position <= 1

    @property
    def is_deputy(self) -> bool:
        """Whether this is the sweeper that acts for a batch job if the host of its script is lost."""
        return self._position == 1 and self._is_batch_job

    def look_for_lost_hosts(self) -> None:
        """Start checking for lost hosts in the background. An unresponsive host takes seconds, which a rescue needs."""
        if self._lost is None and self.is_leader and self._is_batch_job:
            limit_s = min(_ANSWER_S, 0.3 * self._spec.kill_wait_s)
            self._lost = ThreadPoolExecutor(1).submit(slurm.lost_hosts, self._spec.hosts, self._environ, limit_s)

    def has_lost_program(self) -> bool:
        """Return whether the launch was cut short before its program ended, even if no job was running at the time."""
        if not (self.is_leader and self._is_batch_job and self._spec.launchers):
            return False
        if self._spec.series is not None:
            with suppress(TaskgraphError):  # a store that fails does not show that the program has ended
                return bool(self._spec.series.read())
        return bool(self._lost_daemon())

    def is_responsible(self) -> bool:
        """Return whether this is the sweeper that must stay until the batch job ends, and report the outcome."""
        self.look_for_lost_hosts()
        if self._lost is not None and self._position == 1:
            self.has_lost_first_host = self._spec.hosts[0] in self._lost.result()
        return self._lost is not None and (self._position == 0 or self.has_lost_first_host)

    def report(self, name: str | None, rescue: Rescue | None, ended_at: float) -> None:
        """Requeue the batch job if appropriate, and append a message about the missing result to its output.

        Parameters
        ----------
        name
            The name of the job that was cut short, or None if the program was between jobs or after its last job.
        ended_at
            When this Slurm step received SIGTERM, according to `time.monotonic`.
        """
        saved = ""
        if rescue is not None and name is not None:
            try:
                if rescue.has_finished():
                    name = None
                else:
                    saved = _what_is_saved(rescue.outcome(), self.problem)
            except TaskgraphError as error:
                saved = f". Its checkpoints cannot be read: {error}"
        if name is None and not self.has_lost_program():
            return
        time.sleep(max(ended_at + _NOTICE_S - time.monotonic(), 0.0))
        loss, number = self._lost_hosts(), slurm.job_id(self._environ)
        try:
            # Limit the time for the query, because Slurm may drain a node on which a step is slow to exit.
            left_s = ended_at + 0.5 * self._spec.kill_wait_s - time.monotonic()
            state = slurm.requeue_state(self._environ, max(left_s, 3))
            was_cut_off = self._was_cut_off(state.error_file)
            # When Slurm ends or requeues a job, its SIGTERM also kills mpirun's daemons. A lost daemon is then no
            # evidence of a failure.
            loss = loss or ("" if was_cut_off or state.is_queued else self._lost_daemon())
            sequel = self._requeue(loss, state, was_cut_off, rescue)
        except TaskgraphError as error:
            sequel = f"taskgraph has not requeued job {number}: {error}. If Slurm does not either, submit it again"
        what, cause = "the program" if name is None else f"job {name!r}", f", because {loss}" if loss else ""
        message = f"THE RESULT IS MISSING: {what} did not finish{cause}{saved}. {sequel}"
        any(output.append(message) for output in self._outputs)

    def _requeue(self, loss: str, state: slurm.RequeueState, was_cut_off: bool | None, rescue: Rescue | None) -> str:
        """Requeue the batch job if appropriate. Return a sentence on what happens next, or on what the user must do."""
        number, again = slurm.job_id(self._environ), "Submit it again"
        job = requeue.EndedBatchJob(
            loss=loss,
            restarts=slurm.restarts(self._environ),
            is_queued=state.is_queued,
            allows_requeue=state.is_allowed,
            was_cut_off=was_cut_off,
        )
        if (why_not := requeue.why_not_requeue(job)) is None:
            slurm.requeue_ended(number, self._environ)
            for url in {one.url for one in (self._spec.series, rescue) if one is not None}:
                note_requeue(url, loss)
        if why_not is None or state.is_queued:
            return f"Slurm job {number} has been requeued"
        return f"Slurm job {number} was not requeued, because {why_not}. {again}" if why_not else again

    def _was_cut_off(self, pattern: str) -> bool | None:
        """Return whether Slurm has cancelled the batch script, or None if that cannot be determined.

        Slurm writes a notice of the cancellation to the job's error file, which matches the glob `pattern`. That file
        is also the script's standard error, unless the script has redirected its output.
        """
        paths = [os.path.realpath(path) for path in glob.glob(pattern)]
        if self._outputs[0].path not in paths:
            if len(paths) != 1:
                return None
            self._outputs.insert(0, _Output(paths[0], is_whole=True))
        with suppress(OSError):
            output = self._outputs[0]
            notices = (
                line for line in output.lines() if requeue.shows_cancellation(line, self._environ["SLURM_JOB_ID"])
            )
            return any(not (output.is_whole and requeue.is_of_requeue(line)) for line in notices)
        return None

    def _lost_hosts(self) -> str:
        if self._lost is not None and (lost := self._lost.result()):
            return f"host {lost[0]} was lost" if len(lost) == 1 else f"hosts {', '.join(lost)} were lost"
        return ""

    def _lost_daemon(self) -> str:
        for output in self._outputs:
            with suppress(OSError):
                if not output.is_whole and any(map(requeue.shows_lost_daemon, output.lines())):
                    return "mpirun lost its daemon on another host"
        return ""


def _what_is_saved(checkpoint: Manifest | None, problem: str) -> str:
    newest = "It has no checkpoint"
    if checkpoint is not None:
        newest = f"Its newest checkpoint was written at {time.strftime('%F %T', time.localtime(checkpoint.written))}"
    return f". Its last snapshots could not be saved: {problem}. {newest}" if problem else f". {newest}"

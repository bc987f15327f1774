"""What pod 0 tells the others of its run, and how a new pod 0 continues the run from that."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from taskgraph.core.protocol.ending import STOPPED_EARLY
from taskgraph.core.protocol.pulse import Pulse
from taskgraph.launch.pods import Pod, PodRun
from taskgraph.launch.supervisor.attempt import Attempt
from taskgraph.launch.supervisor.running import Running


def noted(run: PodRun, running: Running, pods: Sequence[Pod]) -> PodRun:
    """Return the record of a run, brought up to date from its current attempt."""
    job, index_of = running.attempt.latest_job(), {address: index for index, address in run.members}
    index_of |= {pod.address: pod.index for pod in pods}
    members = tuple((index_of[address], address) for address in running.plan.ranks_of if address in index_of)
    run = replace(run, attempt=job.number, ranks=job.first_ranks, members=members)
    run = replace(run, has_state=run.has_state or running.attempt.next().has_state)
    if not job.has_begun or job.job < (run.job or 0):  # each attempt runs the earlier jobs of the program again
        return run
    ending, pulse = job.outcome(0).ending, job.last_pulse()
    if ending is not None and ending.status != STOPPED_EARLY:
        return replace(run, job=None, pulse="")
    return replace(run, job=job.job, tasks=pulse.tasks if pulse else run.tasks, pulse=pulse.encode() if pulse else "")


def take_over(run: PodRun) -> Attempt:
    """Return the first attempt of a supervisor that continues the run of a lost one."""
    lost = replace(
        Attempt.begin(),
        supervisor_id=run.supervisor_id,
        number=run.attempt,
        job=run.job or 0,
        has_state=run.has_state,
        first_ranks=run.ranks,
    )
    if run.job is not None:  # so that a state that is gone is an error, and no start from the beginning
        lost.resumed(0, "under an earlier pod 0")
    if run.pulse:
        lost.tell(Pulse.decode(run.pulse))
    skipped = lost.next()  # the lost supervisor may have launched it
    replace(skipped, job=lost.job).paused()
    return skipped.next()

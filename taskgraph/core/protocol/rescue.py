"""Plan a rescue: which snapshots are written as a checkpoint after a job's ranks are gone, and by which hosts.

1. A rescue writes the boundary at which a relaunch on the same hosts would resume. The rules of `protocol.resume`
   therefore hold: the boundary is committed, and belongs to the current history.
2. If the job ends at that boundary, the checkpoint must record this, or the next run would compute further epochs. For
   a kind of program that cannot finish from such a checkpoint, the previous boundary is written instead.
3. The checkpoint is attributed to the run that took the snapshots. The checkpoints of a run are ordered by boundary, so
   a rescued checkpoint cannot take precedence over a later one.
4. The checkpoint gets a generation number that no rank has used, so it never shares a directory with a checkpoint that
   the ranks have left half written.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from taskgraph.core.protocol.attempts import GENERATIONS, first_generation, generations_before
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.inventory import NO_END
from taskgraph.core.protocol.placement import assign
from taskgraph.core.protocol.resume_after_relaunch import InheritedSnapshots, Pairs, first_decision_after_relaunch
from taskgraph.data_classes import dataclass
from taskgraph.ids import Epoch, Generation, Host, TaskId


@dataclass(frozen=True, slots=True)
class RescuePlan:
    """What a rescue writes. One host makes the plan, and all others follow it.

    Attributes
    ----------
    boundary, generation, history
        The boundary, generation and history that the checkpoint records.
    writers
        The host that writes each task.
    exit_status
        The status with which the job ends at the boundary, or `NO_END`.
    """

    boundary: Epoch
    generation: Generation
    history: Pairs
    writers: tuple[Host, ...]
    exit_status: int = NO_END

    def tasks_of(self, host: Host) -> list[TaskId]:
        """Return the tasks that a host writes."""
        return [task for task, writer in enumerate(self.writers) if writer == host]

    def meetings(self, host: Host) -> list[tuple[str, str]]:
        """Return how a host that has written its files learns whether it was the last one.

        The hosts are the leaves of a binary tree. For each pair of names, the host leaves a note with the first, which
        says that its subtree is done, and goes on only if it finds one with the second, of the neighboring subtree. Of
        two hosts that do this at once, at least one goes on. So the last host reaches the top, and all hosts together
        ask for a few notes each, where looking for all files would take each of them as long as there are hosts.
        """
        hosts = sorted(set(self.writers))
        at, levels = hosts.index(host), range((len(hosts) - 1).bit_length())
        pairs = ((level, at >> level, (at >> level) ^ 1) for level in levels)
        return [(f"{level}-{own}", f"{level}-{other}") for level, own, other in pairs if other << level < len(hosts)]


class PulseWatch:
    """Decides whether a host renews the pulse of a rescue. It looks at the pulse once for each beat.

    Google Cloud Storage allows one write per second to an object. So the host that has written the pulse goes on
    writing it, and the others only watch. If it stops, one of them takes over.
    """

    def __init__(self, host: bytes) -> None:
        self._host, self._pulse, self._unchanged = host, b"", 0

    def is_own(self, pulse: bytes) -> bool:
        """Return whether this host has written a pulse."""
        return pulse.startswith(self._host)

    def vacancy(self, pulse: bytes) -> str | None:
        """Note the pulse of another host. If that has stopped, return a name under which all hosts apply to go on."""
        self._pulse, self._unchanged = pulse, self._unchanged + 1 if pulse == self._pulse else 0
        # One look may fall between two beats. The name changes, in case the successor dies before its first beat.
        return f"{pulse[-8:].hex()}-{self._unchanged}" if self._unchanged >= 2 else None


def plan_rescue(
    held: Mapping[Host, InheritedSnapshots], num_tasks: int, lookahead: int, *, saves_end: bool = False
) -> RescuePlan | None:
    """Return the plan for saving the snapshots `held` by some hosts, or None if no boundary is common to all tasks.

    `saves_end` is whether the boundary at which the job ends may be written (rule 2).
    """
    attempt = max(max(snapshots.generation for snapshots in held.values()), 0) // GENERATIONS
    hosts = sorted(held)
    layout = assign(num_tasks, hosts, 0, "buddy")

    def decide(below: Epoch | None) -> Decision | None:
        found = first_decision_after_relaunch(
            attempt + 1, dict(enumerate(hosts)), layout, held, had_begun=True, lookahead=lookahead, below=below
        )
        return found if isinstance(found, Decision) else None

    decision = decide(None)
    if decision is not None and ends_job(decision) and not saves_end:
        decision = decide(decision.boundary)
    if decision is None or decision.rebuild:
        return None
    unused_generation = first_generation(attempt + 1) - 1
    writers = _writers(decision, held)
    return RescuePlan(decision.boundary, unused_generation, decision.earlier, writers, decision.exit_status)


def is_of_rescue(generation: Generation) -> bool:
    """Return whether a checkpoint of this generation was written by a rescue."""
    return generations_before(generation) == GENERATIONS - 1


def ends_job(decision: Decision) -> bool:
    """Return whether the job ends at the boundary of a decision."""
    return decision.exit_status != NO_END


def _writers(decision: Decision, held: Mapping[Host, InheritedSnapshots]) -> tuple[Host, ...]:
    """Choose the host that writes each task, spreading the work over the hosts that hold its snapshot.

    A host that knows of more completed `on_commit` calls is preferred, so that the next run does not repeat them.
    """
    calls_done = {
        (host, task): snapshots.calls_done
        for host, of_host in held.items()
        for snapshots in of_host.snapshots
        if snapshots.boundary == decision.boundary
        for task in snapshots.tasks
    }
    load, writers = Counter[Host](), []
    for task, holders in enumerate(decision.holders):
        *_, writer = min((-calls_done[host, task], load[host], host) for host in holders)
        load[writer] += 1
        writers.append(writer)
    return tuple(writers)

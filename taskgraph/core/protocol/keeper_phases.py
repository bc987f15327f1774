"""Decide when a keeper kills ranks, waits, cleans up and exits.

The keeper is a state machine with a single transition table. Its current `KeeperPhase` and an observed `Fact` give the
next phase and the actions to execute. The table implements these rules:

1. Ranks are killed if their launcher is gone, or if they are still running a grace period after their job has failed.
   They are never killed after a success, because the program may run on for any length of time.
2. The keeper cleans up only when no rank of its host needs it any more, but then it always does.
3. A keeper that runs the job's etcd stays until the job ends, even if its host has no ranks left. It lets the other
   keepers exit first, but waits only briefly for them.
4. If a supervisor may launch the job again, the keeper keeps the snapshots for that next attempt. It keeps them as long
   as the supervisor is known to be alive, or the batch system reports that the batch job is running. Otherwise it keeps
   them for two minutes after the last sign of a later attempt. The next attempt terminates this keeper.
"""

from __future__ import annotations

import math
from enum import Enum, auto

from taskgraph.core.protocol.ending import STOPPED_EARLY, Ending


class KeeperPhase(Enum):
    """The phase that a keeper is in."""

    SERVING = auto()
    """The job runs."""
    EMPTY = auto()
    """The job runs, but no rank of this host is left."""
    ENDING = auto()
    """The job is over, and the ranks are expected to exit by themselves."""
    CLEARING = auto()
    """Ranks are being killed."""
    LINGERING = auto()
    """No rank is left on this host. The keeper waits briefly for other keepers that have to exit first."""
    HOLDING = auto()
    """The attempt has ended, but the job is unfinished. The host keeps its snapshots for the next attempt."""
    LEAVING = auto()
    """The keeper cleans up and exits."""


class Fact(Enum):
    """An observation of a keeper."""

    SUCCEEDED = auto()
    """The job is over, and its ranks may keep running."""
    FAILED = auto()
    """The job has failed. Ranks that do not exit by themselves within the grace period are killed."""
    GRACE_OVER = auto()
    LAUNCHER_GONE = auto()
    RANKS_GONE = auto()
    """No rank is left on this host, and at least one died without recording that it had left the job."""
    RANKS_LEFT = auto()
    """No rank is left on this host, and all recorded that they had left the job, so the job is over for them."""
    NOT_NEEDED = auto()
    """No other process depends on this keeper, and there is nothing to wait for."""
    UNFINISHED = auto()
    """No other process depends on this keeper, but the job is not over, and a supervisor will launch it again."""
    TIMED_OUT = auto()
    """The timeout of the current phase (`patience_s`) has expired."""


class KeeperAction(Enum):
    """An action of a keeper."""

    ABORT_RANKS = auto()
    START_GRACE = auto()
    REPORT_LAUNCHER = auto()
    """End the job in etcd, with the message that its launcher is gone."""
    END_LAUNCHER = auto()
    """Terminate the launcher if it would otherwise return 0 although all ranks have died."""
    DEMAND_EXIT = auto()
    """Make the ranks exit with the status of the job."""
    KILL_RANKS = auto()
    RELEASE = auto()
    """Give up the host's lease and stop etcd, but keep the files."""
    CLEAN_UP = auto()
    """Give up the host's lease, stop etcd, rescue the snapshots of an unfinished job, and remove the files."""
    HAND_BACK = auto()
    """If the machine of the supervisor was lost, ask the batch system to requeue the job."""


_KILL = (KeeperAction.ABORT_RANKS, KeeperAction.KILL_RANKS)

_CHANGES: dict[tuple[KeeperPhase, Fact], tuple[KeeperPhase, tuple[KeeperAction, ...]]] = {
    (KeeperPhase.SERVING, Fact.SUCCEEDED): (KeeperPhase.ENDING, (KeeperAction.ABORT_RANKS,)),
    (KeeperPhase.SERVING, Fact.FAILED): (KeeperPhase.ENDING, (KeeperAction.ABORT_RANKS, KeeperAction.START_GRACE)),
    (KeeperPhase.SERVING, Fact.LAUNCHER_GONE): (KeeperPhase.CLEARING, (*_KILL, KeeperAction.REPORT_LAUNCHER)),
    (KeeperPhase.SERVING, Fact.RANKS_GONE): (KeeperPhase.EMPTY, (KeeperAction.END_LAUNCHER,)),
    (KeeperPhase.SERVING, Fact.RANKS_LEFT): (KeeperPhase.LINGERING, ()),
    (KeeperPhase.EMPTY, Fact.SUCCEEDED): (KeeperPhase.LINGERING, ()),
    (KeeperPhase.EMPTY, Fact.FAILED): (KeeperPhase.LINGERING, ()),
    (KeeperPhase.EMPTY, Fact.LAUNCHER_GONE): (KeeperPhase.CLEARING, (*_KILL, KeeperAction.REPORT_LAUNCHER)),
    (KeeperPhase.EMPTY, Fact.NOT_NEEDED): (KeeperPhase.LINGERING, ()),
    (KeeperPhase.EMPTY, Fact.TIMED_OUT): (KeeperPhase.LINGERING, ()),
    (KeeperPhase.ENDING, Fact.GRACE_OVER): (KeeperPhase.CLEARING, (KeeperAction.DEMAND_EXIT, *_KILL)),
    (KeeperPhase.ENDING, Fact.LAUNCHER_GONE): (KeeperPhase.CLEARING, _KILL),
    (KeeperPhase.ENDING, Fact.RANKS_GONE): (KeeperPhase.LINGERING, ()),
    (KeeperPhase.ENDING, Fact.RANKS_LEFT): (KeeperPhase.LINGERING, ()),
    (KeeperPhase.CLEARING, Fact.RANKS_GONE): (KeeperPhase.LINGERING, ()),
    (KeeperPhase.CLEARING, Fact.RANKS_LEFT): (KeeperPhase.LINGERING, ()),
    (KeeperPhase.CLEARING, Fact.TIMED_OUT): (KeeperPhase.LINGERING, ()),
    (KeeperPhase.LINGERING, Fact.NOT_NEEDED): (KeeperPhase.LEAVING, (KeeperAction.CLEAN_UP,)),
    (KeeperPhase.LINGERING, Fact.TIMED_OUT): (KeeperPhase.LEAVING, (KeeperAction.CLEAN_UP,)),
    (KeeperPhase.LINGERING, Fact.UNFINISHED): (KeeperPhase.HOLDING, (KeeperAction.RELEASE,)),
    (KeeperPhase.HOLDING, Fact.NOT_NEEDED): (KeeperPhase.LEAVING, (KeeperAction.CLEAN_UP, KeeperAction.HAND_BACK)),
    (KeeperPhase.HOLDING, Fact.TIMED_OUT): (KeeperPhase.LEAVING, (KeeperAction.CLEAN_UP,)),
}

# The keeper observes a fact again on every poll for as long as the fact is true. A combination of phase and fact that
# is not in `_CHANGES` is therefore normal, and changes nothing.
TABLE = {(phase, fact): _CHANGES.get((phase, fact), (phase, ())) for phase in KeeperPhase for fact in Fact}


LONGEST_START_S = 600.0
"""How long the process of a keeper or of etcd may take to start up, in seconds. It may load from a slow filesystem."""
HOLD_S = 120.0
"""How long a host keeps its snapshots if nothing shows whether there will be a next attempt, in seconds."""


def patience_s(phase: KeeperPhase, keeps_etcd: bool) -> float:
    """Return the timeout of a phase, in seconds. `keeps_etcd` is whether this keeper runs the job's etcd.

    If the job ends because its launcher is gone, the timeouts of the phases that follow add up to less than ten
    seconds.
    """
    if phase is KeeperPhase.CLEARING:
        return 4.0
    if phase is KeeperPhase.HOLDING:
        return HOLD_S
    if phase is KeeperPhase.LINGERING or (phase is KeeperPhase.EMPTY and not keeps_etcd):
        return 2.0
    return math.inf


def grace_of_steps_s(ending: Ending, grace_s: float, *, is_supervised: bool) -> float:
    """Return the grace period in which the ranks of a failed `taskgraph.steps` job may exit by themselves, in seconds.

    Except after an early stop, the usual period `grace_s` is shortened. Most ranks are blocked in a library call that
    waits for the failed rank, and would never exit.
    """
    if ending.status == STOPPED_EARLY:
        return grace_s
    return 0.0 if ending.lost and is_supervised else min(grace_s, 1.0)


def step(phase: KeeperPhase, fact: Fact) -> tuple[KeeperPhase, tuple[KeeperAction, ...]]:
    """Return the next phase, and the actions to execute in this order."""
    return TABLE[phase, fact]


def fact_of(ending: Ending) -> Fact:
    """Return `Fact.FAILED` if ranks that do not notice `ending` have to be killed, else `Fact.SUCCEEDED`.

    A nonzero status without a message was chosen by the program itself, and does not count as a failure.
    """
    return Fact.FAILED if ending.status != 0 and ending.message else Fact.SUCCEEDED

"""When a keeper kills ranks, waits, cleans up and leaves: one table of phases and facts.

1. Ranks are killed if their launcher is gone, or if they are still there some time after their job has failed. They are
   never killed after a success, because user code may still run for any time.
2. The keeper cleans up only when no rank of its host needs it any more, and then always.
3. A keeper that runs the job's etcd stays as long as the job, even without ranks. It lets other keepers leave first,
   but waits only briefly for them.
4. If a supervisor may launch the job again, the snapshots are kept for that attempt. They are kept as long as the
   supervisor is known to live, or a batch system says that the job does, else for two minutes after the last sign
   of a later attempt. The next attempt ends this keeper.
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
    """The job is over; ranks leave by themselves."""
    CLEARING = auto()
    """Ranks are being killed."""
    LINGERING = auto()
    """No rank is left. The keeper waits briefly for others that have to leave first."""
    HOLDING = auto()
    """The job is not over. The host keeps its snapshots for the next attempt."""
    LEAVING = auto()


class Fact(Enum):
    """An observation of a keeper."""

    SUCCEEDED = auto()
    """The job is over, and no rank is killed for it."""
    FAILED = auto()
    """The job is over. Ranks that do not leave by themselves are killed."""
    GRACE_OVER = auto()
    LAUNCHER_GONE = auto()
    RANKS_GONE = auto()
    """No rank is left, and at least one died without signing off."""
    RANKS_LEFT = auto()
    """No rank is left, and all signed off: the job is over for them."""
    NOT_NEEDED = auto()
    """No other process depends on this keeper, and there is nothing to wait for."""
    UNFINISHED = auto()
    """No other process depends on this keeper, but the job is not over, and a supervisor will launch it again."""
    PATIENCE_OVER = auto()
    """The time limit of this phase has passed."""


class KeeperAction(Enum):
    """An action of a keeper."""

    ABORT_RANKS = auto()
    START_GRACE = auto()
    REPORT_LAUNCHER = auto()
    """Write the ending of the job: its launcher is gone."""
    END_LAUNCHER = auto()
    """End the launcher if it would return 0 although all ranks have died."""
    DEMAND_EXIT = auto()
    """Make the ranks exit with the status of the job."""
    KILL_RANKS = auto()
    RELEASE = auto()
    """Give up the host's lease and stop etcd, but keep the files."""
    CLEAN_UP = auto()
    """Give up the host's lease, stop etcd, rescue the snapshots of an unfinished job, and remove the files."""
    HAND_BACK = auto()
    """If the machine of the supervisor was lost, make the batch system run the job again."""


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
    (KeeperPhase.EMPTY, Fact.PATIENCE_OVER): (KeeperPhase.LINGERING, ()),
    (KeeperPhase.ENDING, Fact.GRACE_OVER): (KeeperPhase.CLEARING, (KeeperAction.DEMAND_EXIT, *_KILL)),
    (KeeperPhase.ENDING, Fact.LAUNCHER_GONE): (KeeperPhase.CLEARING, _KILL),
    (KeeperPhase.ENDING, Fact.RANKS_GONE): (KeeperPhase.LINGERING, ()),
    (KeeperPhase.ENDING, Fact.RANKS_LEFT): (KeeperPhase.LINGERING, ()),
    (KeeperPhase.CLEARING, Fact.RANKS_GONE): (KeeperPhase.LINGERING, ()),
    (KeeperPhase.CLEARING, Fact.RANKS_LEFT): (KeeperPhase.LINGERING, ()),
    (KeeperPhase.CLEARING, Fact.PATIENCE_OVER): (KeeperPhase.LINGERING, ()),
    (KeeperPhase.LINGERING, Fact.NOT_NEEDED): (KeeperPhase.LEAVING, (KeeperAction.CLEAN_UP,)),
    (KeeperPhase.LINGERING, Fact.PATIENCE_OVER): (KeeperPhase.LEAVING, (KeeperAction.CLEAN_UP,)),
    (KeeperPhase.LINGERING, Fact.UNFINISHED): (KeeperPhase.HOLDING, (KeeperAction.RELEASE,)),
    (KeeperPhase.HOLDING, Fact.NOT_NEEDED): (KeeperPhase.LEAVING, (KeeperAction.CLEAN_UP, KeeperAction.HAND_BACK)),
    (KeeperPhase.HOLDING, Fact.PATIENCE_OVER): (KeeperPhase.LEAVING, (KeeperAction.CLEAN_UP,)),
}

# A fact stays true and is observed again and again. A pair that is not in `_CHANGES` therefore changes nothing.
TABLE = {(phase, fact): _CHANGES.get((phase, fact), (phase, ())) for phase in KeeperPhase for fact in Fact}


LONGEST_START_S = 600.0
"""How long a keeper or an etcd that runs may take to start, in seconds: its files may be on a slow file system."""
HOLD_S = 120.0
"""How long a host keeps its snapshots if nothing shows whether there will be a next attempt, in seconds."""


def patience_s(phase: KeeperPhase, keeps_etcd: bool) -> float:
    """Return the time limit of a phase, in seconds.

    If the job ends with its launcher, the limits add up to less than ten seconds.
    """
    if phase is KeeperPhase.CLEARING:
        return 4.0
    if phase is KeeperPhase.HOLDING:
        return HOLD_S
    if phase is KeeperPhase.LINGERING or (phase is KeeperPhase.EMPTY and not keeps_etcd):
        return 2.0
    return math.inf


def grace_of_steps_s(ending: Ending, grace_s: float, *, is_supervised: bool) -> float:
    """Return how long ranks of `taskgraph.steps` may take to leave a failed job. Most wait in a library for ever."""
    if ending.status == STOPPED_EARLY:
        return grace_s
    return 0.0 if ending.lost and is_supervised else min(grace_s, 1.0)


def step(phase: KeeperPhase, fact: Fact) -> tuple[KeeperPhase, tuple[KeeperAction, ...]]:
    """Return the next phase, and the actions to execute in this order."""
    return TABLE[phase, fact]


def fact_of(ending: Ending) -> Fact:
    """Return `Fact.FAILED` if ranks that do not notice the ending are killed, else `Fact.SUCCEEDED`.

    They are not killed if the program itself chose the status.
    """
    return Fact.FAILED if ending.status != 0 and ending.message else Fact.SUCCEEDED

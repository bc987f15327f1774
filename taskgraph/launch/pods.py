"""What the pods of a Kubernetes Job tell each other, and what pod 0 decides from it.

1. Pod 0 supervises the run, and each other pod remembers the `PodRun`. So a new pod 0 can take it over.
2. A run begins afresh only if it is certain that none has begun before (`may_have_begun`).
3. An attempt waits for missing pods if they may hold state that no other pod has (`awaited`).
4. Pods that are told to end leave one by one, each when the others have its state. If all are told, the job stops
   (`Departures`).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from enum import Enum, auto

from taskgraph.core.protocol import typed_json
from taskgraph.core.protocol.ending import STOPPED_EARLY
from taskgraph.data_classes import NamedTuple, dataclass
from taskgraph.ids import Epoch, Generation, TaskId

FAILED = 70
"""The exit status of a pod whose job has failed for good: Kubernetes fails the Job. It is EX_SOFTWARE."""
REPLACE = STOPPED_EARLY
"""The exit status of a pod that leaves a job that is not over: Kubernetes replaces it, however often."""

QUIET_S = 2.0
"""Pods count as told to end together if their notices are at most this many seconds apart."""
LOST_S = 900.0
"""How long an attempt waits for pods that may hold the only copy of a state, in seconds."""


class Held(NamedTuple):
    """Snapshots of the tasks from `first` to below `end` that a pod holds."""

    first: TaskId
    end: TaskId
    generation: Generation
    boundary: Epoch


@dataclass(frozen=True, slots=True, kw_only=True)
class PodRun:
    """What a new pod 0 has to know of the run.

    Attributes
    ----------
    supervisor_id, has_state
        As in `taskgraph.core.system.supervised.SupervisedAttempt`.
    attempt
        The highest number of an attempt that was launched.
    ranks
        The number of ranks of the first attempt.
    members
        The index and the address of each pod of the last attempt.
    job
        The number of the program's job that has begun and not ended; None: there is none.
    tasks, pulse
        The number of tasks of that job, 0 if it is not known yet, and its last `Pulse`, encoded.
    status
        The exit status of the program, once there will be no other attempt.
    """

    supervisor_id: str
    attempt: int = 0
    has_state: bool = False
    ranks: int = 0
    members: tuple[tuple[int, str], ...] = ()
    job: int | None = None
    tasks: int = 0
    pulse: str = ""
    status: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Pod:
    """What a pod reports of itself, twice a second.

    Attributes
    ----------
    uid
        The id that Kubernetes has given to the Job. An earlier Job of the same name may still have pods.
    index, address
        Its index in the Job, and its IP address.
    predecessors
        How many pods have had this index before.
    is_leaving
        Whether it was told to end.
    held
        Its snapshots.
    run
        The run, as far as it knows.
    dismissed
        Of pod 0: the addresses of the pods that may end now.
    """

    uid: str
    index: int
    address: str
    predecessors: int = 0
    is_leaving: bool = False
    held: tuple[Held, ...] = ()
    run: PodRun | None = None
    dismissed: tuple[str, ...] = ()

    def encode(self) -> str:
        """Return the report as JSON."""
        return typed_json.dumps(self).decode()

    @classmethod
    def decode(cls, text: str) -> Pod:
        """Read the result of `encode`. Raises ValueError for any other text."""
        return typed_json.loads(cls, text)


def remembered(pods: Iterable[Pod]) -> PodRun | None:
    """Return the latest that any of the pods knows of the run."""
    runs = [pod.run for pod in pods if pod.run is not None]
    return max(runs, key=lambda run: (run.status is not None, run.attempt, run.job is not None), default=None)


def may_have_begun(pods: Iterable[Pod], count: int) -> bool:
    """Return True if a run that no pod remembers may have begun all the same.

    The first attempt takes all of the first `count` pods. So one of these that has replaced no other would remember.
    """
    return all(pod.predecessors for pod in pods if pod.index < count)


def awaited(pods: Sequence[Pod], run: PodRun | None, count: int, waited_s: float, patience_s: float) -> list[int]:
    """Return the indexes of the pods that the next attempt has to wait for.

    Parameters
    ----------
    pods
        Those that answer.
    count
        The number of pods that the Job began with.
    patience_s
        How long to wait for a replacement although the job could go on without it.
    """
    present = {pod.index for pod in pods}
    if run is None or not run.members:
        return [index for index in range(count) if index not in present]
    members = [pod for pod in pods if (pod.index, pod.address) in run.members]
    # Before its job has begun, a program may take its shape from the number of ranks.
    can_go_on = run.job is not None and run.tasks > 0 and _are_held([Held(0, run.tasks, -1, -1)], members)
    if waited_s >= (patience_s if can_go_on else max(patience_s, LOST_S)):
        return []
    return [index for index, _ in run.members if index not in present]


def _are_held(needed: Iterable[Held], pods: Iterable[Pod]) -> bool:
    """Return True if the pods have a snapshot of each of these tasks that is at least as new."""
    held = sorted(some for pod in pods for some in pod.held)
    for wanted in needed:
        reached = wanted.first
        for some in held:
            if some.first <= reached and (some.generation, some.boundary) >= (wanted.generation, wanted.boundary):
                reached = max(reached, some.end)
        if reached < wanted.end:
            return False
    return True


class PodStop(Enum):
    """Why the whole job has to stop."""

    ALL_LEAVE = auto()
    STATE_LEAVES = auto()
    """A pod will soon be killed, and no other has its state."""


class Departures:
    """Decides when pods that were told to end may do so. Until then they compute.

    Parameters
    ----------
    grace_s
        The time from SIGTERM to SIGKILL. The second half is left for a checkpoint.
    """

    def __init__(self, grace_s: float) -> None:
        self._grace_s = grace_s
        self._since: Mapping[str, float] = {}
        self._last_told = -math.inf
        self._turn: Pod | None = None

    def judge(self, pods: Sequence[Pod], now: float) -> Pod | PodStop | None:
        """Return the pod that may end now, or why the job has to stop, or None. `pods` are those that answer."""
        leaving = [pod for pod in pods if pod.is_leaving]
        if any(pod.address not in self._since for pod in leaving):
            self._last_told = now
        self._since = {pod.address: self._since.get(pod.address, now) for pod in leaving}
        if len(leaving) == len(pods):
            return PodStop.ALL_LEAVE
        if not leaving or now - self._last_told < QUIET_S:
            return None
        if self._turn is None or self._turn.address not in self._since:
            self._turn = max(leaving, key=lambda pod: pod.index)  # its snapshots as they are now: newer ones never end
        if _are_held(self._turn.held, (pod for pod in pods if pod.address != self._turn.address)):
            return self._turn
        return PodStop.STATE_LEAVES if now - min(self._since.values()) > self._grace_s / 2 else None

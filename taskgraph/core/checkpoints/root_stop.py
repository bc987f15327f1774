"""Carry out the stop of a job with several ranks, in the checkpoint thread of the root.

`protocol.stopping` decides which boundary is written, and when the job ends. This module adds one step in between. The
ranks go on running callbacks while their files are written, so these files may list callbacks as pending that have run.
The root therefore asks the ranks to *settle*: each lets its current callback return, begins no other, records beside
the checkpoint how far it has come, and answers through etcd.

Settling follows the checkpoint so that a slow callback cannot cost the job its state. It precedes the end because the
launcher kills all ranks as soon as the first has exited.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from taskgraph._native.epochs.gate import Gate
from taskgraph.core.etcd.coordinator import Coordinator
from taskgraph.core.protocol import etcd_keys
from taskgraph.core.protocol.checkpoints import Name, few
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.inventory import CommitPoint
from taskgraph.core.protocol.stopping import CALL_CUT_SHORT, PATIENCE_S, Stop, StopAction, StopOrder
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import CoordinatorError
from taskgraph.ids import Epoch

log = logging.getLogger(__name__)

LEAST_SETTLING_S = 2.0
"""How long the ranks may take to settle even if the deadline of the stop has passed, in seconds."""
_SILENCE_S = 10.0
"""How long to wait for a rank that does not answer at all. It may hold the GIL in a library that waits for the root."""


class Approaching(NamedTuple):
    """The job runs on to its next boundary. After `patient_until`, it writes the one before in the meantime."""

    patient_until: float


class Settling(NamedTuple):
    """The checkpoint is complete, and the ranks have been asked to settle. The job cannot go on any more."""

    request: etcd_keys.SettleRequested
    since: float
    ending: Ending


class Concluded(NamedTuple):
    """The end of the job has been asked for, or the job has finished by itself."""


class RootStop:
    """The stop of one generation. Only the checkpoint thread uses it.

    Parameters
    ----------
    ask_end
        Ends the job.
    """

    def __init__(
        self,
        stop: Stop,
        decision: Decision,
        gate: Gate,
        coordinator: Coordinator,
        ask_end: Callable[[Ending], object],
        now: float,
    ) -> None:
        self.stop = stop
        self._decision, self._gate, self._coordinator, self._ask_end = decision, gate, coordinator, ask_end
        self._state: Approaching | Settling | Concluded = Approaching(now + PATIENCE_S)

    def advance(self, commit_point: CommitPoint, newest: Name | None, now: float, *, is_on_disk: bool) -> Epoch | None:
        """Take the next step, given the newest checkpoint. Return a boundary if that has to be written first."""
        is_current = commit_point.generation == self._decision.generation
        is_finishing, safe = is_current and commit_point.end_boundary >= 0, commit_point.safe if is_current else 0
        match self._state:
            case Approaching() if is_finishing:  # the request passes to the program's next job: see `stop_signals`
                self._gate.open()
                self._state = Concluded()
            case Approaching() if not self._gate.is_shut:  # it was opened because the store or etcd has failed
                self._gate.shut()
                self._state = Approaching(now + PATIENCE_S)
            case Approaching(patient_until) if self._gate.waiting is not None or now >= patient_until:
                return self._approach(safe, newest, now, is_on_disk=is_on_disk)
            case Settling(request) if newest is not None and newest != request.name:
                self._settle(self.stop.ending(newest), newest, now)
            case Settling(request) if safe > request.name.boundary and not (
                is_finishing or is_on_disk or self.stop.has_failed
            ):
                return safe  # an epoch has ended right at the deadline, and its callbacks may have begun
            case Settling(request, since, ending) if self._has_settled(request, since, now):
                self._end(ending)
        return None

    def _approach(self, safe: Epoch, newest: Name | None, now: float, *, is_on_disk: bool) -> Epoch | None:
        waiting, last = self._gate.waiting, self._gate.last
        if waiting is not None:
            boundary = waiting
        elif last is not None:
            boundary = max(last, safe)  # the root runs the callbacks of a boundary before it comes to the gate
        else:
            return None
        if is_on_disk and waiting is None:
            self._follow(self.stop.without_snapshot(newest, now), newest, now)
            return None

        order = self.stop.decide(boundary, newest, now, is_there=waiting is not None)
        if order.action is StopAction.WRITE and not is_on_disk:
            return boundary
        if order.action in (StopAction.GO_ON, StopAction.WRITE):  # on disk, the other ranks may have left it
            self._gate.let_pass(boundary)
        self._follow(order, newest, now)
        return None

    def _follow(self, order: StopOrder, newest: Name | None, now: float) -> None:
        if order.news is not None:
            log.warning("%s", order.news)
        if order.ending is not None and newest is not None:
            self._settle(order.ending, newest, now)
        elif order.ending is not None:
            self._end(order.ending)

    def _settle(self, ending: Ending, checkpoint: Name, now: float) -> None:
        request = etcd_keys.SettleRequested(checkpoint, self._decision.generation)
        self._state = Settling(request, now, ending)  # first: a write that raises an error may still have arrived
        self._coordinator.write(etcd_keys.request_settling(request).entries)

    def _has_settled(self, request: etcd_keys.SettleRequested, since: float, now: float) -> bool:
        """Return True once all ranks have settled, or the job can wait for them no longer."""
        try:
            answers = etcd_keys.decode_settled(self._coordinator.read(etcd_keys.settled_prefix(request)))
        except CoordinatorError:
            answers = {}
        calling = {rank for rank, is_settled in answers.items() if not is_settled}
        awaits_answers = len(answers) < len(self._decision.live) and now < since + _SILENCE_S
        if (calling or awaits_answers) and now < max(self.stop.deadline, since + LEAST_SETTLING_S):
            return False
        if calling:
            log.warning(CALL_CUT_SHORT, few(calling))
        return True

    def _end(self, ending: Ending) -> None:
        self._state = Concluded()
        self._ask_end(ending)

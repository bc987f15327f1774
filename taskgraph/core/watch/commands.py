"""Carry out what a user asks of the job: pass it on through etcd, as a signal or the supervisor would."""

from __future__ import annotations

import time

from taskgraph.core.engine.host.stacks import ask_for_stacks
from taskgraph.core.etcd.coordinator import Coordinator
from taskgraph.core.protocol import etcd_keys
from taskgraph.core.protocol.etcd_keys import JobRequest
from taskgraph.core.protocol.stacks import describe
from taskgraph.core.protocol.stopping import StopRequested
from taskgraph.core.record.commands import STOPPED_BY_USER, Answer, Verb
from taskgraph.core.record.model import Record
from taskgraph.core.record.words import several
from taskgraph.errors import CoordinatorError
from taskgraph.ids import Rank


def carry_out(verb: Verb, record: Record, coordinator: Coordinator, rank: Rank) -> Answer:
    """Begin to save or to stop the job, or return its stacks. `rank` is the one that has got the command."""
    now = time.time()
    try:
        if verb == "stacks":
            stacks = ask_for_stacks(coordinator, len({one.host for one in record.live}))
            silent = [one.rank for one in record.live if one.rank not in stacks]
            lines = [describe(stacks), f"no answer from {several('rank', silent)}" if silent else ""]
            return Answer(now, "\n".join(filter(None, lines)))
        stop = etcd_keys.request_stop(StopRequested(rank, STOPPED_BY_USER))
        coordinator.write((stop if verb == "stop" else etcd_keys.ask_for(JobRequest.SAVE)).entries)
    except CoordinatorError as error:
        return Answer(now, f"its etcd did not accept the request: {error}", is_refused=True)
    return Answer(now)

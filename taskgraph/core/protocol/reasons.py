"""The reasons for which a rank may request a new generation although no rank has died.

Every such request makes the job roll back to its snapshots. If several ranks make a request in the same generation, the
first one wins, and the next decision records its reason.
"""

from __future__ import annotations

import json
import zlib
from typing import Any, get_args

from taskgraph.core.protocol.strides import Repeat
from taskgraph.core.protocol.task_ranges import counted, spread
from taskgraph.data_classes import NamedTuple
from taskgraph.ids import Epoch, Rank, TaskId

SET_EPOCH = -1
"""Used in place of a processor's index if the exception was raised in ``set_epoch``."""


class Rebalance(NamedTuple):
    """Tasks should run on other ranks (`taskgraph.core.protocol.moves`).

    Attributes
    ----------
    primaries, weights
        For each task, the rank that should run it, and its work (`taskgraph.core.protocol.weights.coarse`).
    why
        A message for the user that describes the expected gain.
    """

    primaries: tuple[Rank, ...]
    weights: tuple[int, ...]
    why: str = ""


class Shorten(NamedTuple):
    """Strides take too long, so the job continues with a smaller lookahead."""

    lookahead: int


class Disagreement(NamedTuple):
    """Replicas differ at a boundary (`taskgraph.core.protocol.agreement`)."""

    boundary: Epoch
    why: str


class Retry(NamedTuple):
    """A task has raised an exception, and the job tries again (`taskgraph.core.protocol.rollback`).

    Attributes
    ----------
    task, epoch, processor
        Where the exception was raised.
    ending
        The encoded `Ending` that describes the exception.
    tries, total
        The number of retries since the job last made progress, and since it was launched.
    boundary
        The boundary to which the job has rolled back. It is -1 in the request, and filled in by the decision.
    """

    task: TaskId
    epoch: Epoch
    processor: int
    ending: str
    tries: int
    total: int
    boundary: Epoch = -1


class ReplayRun(NamedTuple):
    """The job has failed, and repeats its last epochs only to record a replay. The fields are as in `Retry`."""

    task: TaskId
    epoch: Epoch
    processor: int
    ending: str


Reason = Rebalance | Shorten | Repeat | Disagreement | Retry | ReplayRun

_BY_NAME = {kind.__name__: kind for kind in get_args(Reason)}


def reason_to_json(reason: Reason) -> list[Any]:
    """Return the name of a reason's type, followed by its fields."""
    if isinstance(reason, Rebalance):
        return [Rebalance.__name__, counted(reason.primaries), counted(reason.weights), reason.why]
    return [type(reason).__name__, *reason]


def reason_from_json(values: list[Any]) -> Reason:
    """Invert `reason_to_json`."""
    name, *fields = values
    if name == Rebalance.__name__:
        primaries, weights, why = fields
        return Rebalance(spread(primaries), spread(weights), why)
    reason: Reason = _BY_NAME[name](*fields)
    return reason


def encode_reason(reason: Reason) -> bytes:
    """Return the value for the etcd key ``gen/<g>/move``."""
    return zlib.compress(json.dumps(reason_to_json(reason)).encode())


def decode_reason(value: bytes) -> Reason:
    """Decode the result of `encode_reason`. Raises ValueError if it is invalid."""
    try:
        return reason_from_json(json.loads(zlib.decompress(value)))
    except (KeyError, TypeError, ValueError, zlib.error) as error:
        raise ValueError(f"not a move: {value[:80]!r}") from error

"""When a graph goes back to its snapshot because a task has raised an exception.

It does so to try again (the option ``retries``), and one last time to record a replay of that task. The request is a
move, so the first of several errors counts. Later decisions inherit it, so it outlives the rank that has asked.

A job that records has already failed, and has written its checkpoint. It writes no further one and runs no callback,
and it ends with the first error whatever happens on the way.
"""

from __future__ import annotations

from typing import NamedTuple

from taskgraph.config import Config
from taskgraph.ids import Epoch, TaskId

SET_EPOCH = -1
"""Stands for ``set_epoch`` among the indices of a task's processors."""


class Retry(NamedTuple):
    """Why a job has gone back.

    Attributes
    ----------
    task, epoch, processor
        Where the exception was raised.
    records
        Whether the job only records a replay, and then ends.
    tries, total
        The number of retries since the job has made progress, and since it was launched.
    boundary
        The boundary that the job has gone back to. The decision fills it in.
    ending
        The encoded `Ending` that describes the exception.
    """

    task: TaskId
    epoch: Epoch
    processor: int
    records: bool = False
    tries: int = 0
    total: int = 0
    boundary: Epoch = -1
    ending: str = ""


class RetryOver(BaseException):
    """Ends the job with the error of its `Retry`. The argument is a message for the user."""


def next_retry(failed: Retry, last: Retry | None, safe: Epoch, config: Config, *, is_protected: bool) -> Retry | None:
    """Return how a job goes back after an exception, or None if it ends at once.

    A snapshot on the way to the same epoch is no progress: paced snapshots could prolong a hopeless job many times.
    """
    tries = 1 if last is None or (safe > last.boundary and failed.epoch != last.epoch) else last.tries + 1
    if is_protected and tries <= config.retries:
        return failed._replace(tries=tries, total=1 if last is None else last.total + 1)
    return failed._replace(records=True) if config.checkpoint is not None and config.replay != "off" else None

"""End the job of a program that has ended with an error."""

from __future__ import annotations

import sys
import time
from typing import NoReturn

from taskgraph.config import Config
from taskgraph.errors import TaskgraphError
from taskgraph.loop.steps.engine import Engine

DEATH_S = 0.5
"""So long a rank that has failed waits for the news that another one on its host has died first, in seconds."""


class ProgramFailed(TaskgraphError):
    """The program has ended with an error, which Python has printed."""


def fail(engine: Engine, config: Config, status: int) -> NoReturn:
    """End the job with the error of the program, unless that only follows from the death of another rank.

    Call this within the engine.
    """
    if config.num_tasks > 1:
        until = time.monotonic() + (config.lease_s + 1 if engine.has_hosts else DEATH_S)
        engine.wait(lambda: time.monotonic() > until)
    error = getattr(sys, "last_value", None)
    if error is None:
        raise SystemExit(status)
    raise ProgramFailed(f"the program has ended with {type(error).__name__}")

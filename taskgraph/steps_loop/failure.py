"""End the job of a program that has ended with an error."""

from __future__ import annotations

import atexit
import os
import socket
import sys
import time
from contextlib import suppress
from typing import NoReturn

from taskgraph.config import Config, from_environment
from taskgraph.engine.host.early_failures import leave_failure
from taskgraph.errors import DeviceFailed, Interrupted, TaskgraphError, UsageError
from taskgraph.protocol.relaunch import HostFailure
from taskgraph.state.adapter import Cause, at_first_loop, libraries, load_adapters
from taskgraph.state.devices import fault_of
from taskgraph.steps_loop.engine import Engine
from taskgraph.system.supervised import SupervisedAttempt

DEATH_S = 0.5
"""So long a rank that has failed waits for the news that another one on its host has died first, in seconds."""


class ProgramFailed(TaskgraphError):
    """The program has ended with an error, which Python has printed."""


def fail(engine: Engine, config: Config, status: int) -> NoReturn:
    """End the job with the error of the program, unless that only follows from the death of another rank.

    An exception for which the program is not to blame ends only this launch. Call this within the engine.
    """
    error = getattr(sys, "last_value", None)
    fault = fault_of(error)
    if error is not None and fault is Cause.DEVICE:
        raise DeviceFailed(error)
    if config.num_tasks > 1:
        wait_s = config.lease_s + 1 if engine.has_hosts else DEATH_S
        until = time.monotonic() + wait_s * (1 if fault is None else 2)  # a timeout may follow from another's error
        engine.wait(lambda: time.monotonic() > until)
    if error is None:
        raise SystemExit(status)
    if fault is not None:
        raise Interrupted(error)
    raise ProgramFailed(f"the program has ended with {type(error).__name__}")


def _attempt() -> SupervisedAttempt | None:
    text = from_environment("supervised", os.environ)
    return SupervisedAttempt.decode(text) if text else None


def _note_devices() -> None:
    """Tell ``taskgraph run`` if this process computes on devices, so that it never lets ranks share them."""
    load_adapters()
    if (attempt := _attempt()) is not None and any(uses() for uses in libraries.uses_devices):
        attempt.uses_devices()


def _note_early_failure() -> None:
    """Tell ``taskgraph run`` of an exception before the first loop for which this host may be to blame."""
    if (error := getattr(sys, "last_value", None)) is None or (attempt := _attempt()) is None:
        return
    with suppress(UsageError):
        load_adapters()
    fault = fault_of(error)
    if fault is Cause.DEVICE or (fault is None and attempt.has_state):
        host = os.environ.get("SLURMD_NODENAME") or socket.gethostname()
        failure = HostFailure(host, str(Interrupted(error)), fault is Cause.DEVICE, time.time())
        leave_failure(attempt.supervisor_id, failure)


atexit.register(_note_early_failure)
at_first_loop.extend([_note_devices, lambda: atexit.unregister(_note_early_failure)])

"""End the job of a program that has ended with an error."""

from __future__ import annotations

import atexit
import os
import socket
import sys
import time
from contextlib import suppress
from functools import partial
from typing import NoReturn

from taskgraph._native.interpreter import exit_argument
from taskgraph.config import Config, from_environment
from taskgraph.engine.host.early_failures import leave_failure
from taskgraph.errors import DeviceFailed, Interrupted, TaskgraphError, UsageError
from taskgraph.notices import say
from taskgraph.outputs.files import OutputFiles
from taskgraph.outputs.run_twice import why_not_twice
from taskgraph.protocol.relaunch import HostFailure
from taskgraph.state.adapter import Cause, at_first_loop, libraries, load_adapters
from taskgraph.state.devices import fault_of
from taskgraph.steps_loop.engine import Engine
from taskgraph.system.supervised import SupervisedAttempt

DEATH_S = 0.5
"""So long a rank that has failed waits for the news that another one on its host has died first, in seconds."""


class ProgramFailed(TaskgraphError):
    """The program has ended with an error, which Python has printed."""


def fail(engine: Engine, config: Config, status: int, *, is_repeated: bool) -> NoReturn:
    """End the job with the error of the program, unless that only follows from the death of another rank.

    An exception for which the program is not to blame ends only this launch. Call this within the engine.
    `is_repeated` says that the program was still on its way to the saved step.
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
    why = is_repeated and why_not_twice(error, is_before_loop=False)
    raise ProgramFailed(why or f"the program has ended with {type(error).__name__}")


def _attempt() -> SupervisedAttempt | None:
    text = from_environment("supervised", os.environ)
    return SupervisedAttempt.decode(text) if text else None


def _note_devices() -> None:
    """Tell ``taskgraph run`` if this process computes on devices, so that it never lets ranks share them."""
    load_adapters()
    if (attempt := _attempt()) is not None and any(uses() for uses in libraries.uses_devices):
        attempt.uses_devices()


def explain_early_failure(files: OutputFiles) -> None:
    """Say what is known of an exception before the first loop, if the program ends with one."""
    handler = partial(_note_early_failure, files)
    atexit.register(handler)
    at_first_loop.append(lambda: atexit.unregister(handler))


def _note_early_failure(files: OutputFiles) -> None:
    """Tell ``taskgraph run`` if this host may be to blame, or if another launch would fail in the same way."""
    error, attempt = getattr(sys, "last_value", None), _attempt()
    ending = error or (SystemExit(message) if isinstance(message := exit_argument(), str) else None)
    if ending is None or (attempt is None and not files.is_relaunch):
        return
    with suppress(UsageError):
        load_adapters()
    fault, has_state = fault_of(error), attempt is not None and attempt.has_state
    why = fault is None and (files.is_relaunch or has_state) and why_not_twice(ending, is_before_loop=True)
    host = os.environ.get("SLURMD_NODENAME") or socket.gethostname()
    if why and (attempt is None or not attempt.number):  # no supervisor thinks of another launch
        say(why)
    elif why and attempt is not None:
        leave_failure(attempt.supervisor_id, HostFailure(host, why, False, time.time(), is_of_program=True))
    elif error is not None and attempt is not None and (fault is Cause.DEVICE or (fault is None and has_state)):
        failure = HostFailure(host, str(Interrupted(error)), fault is Cause.DEVICE, time.time())
        leave_failure(attempt.supervisor_id, failure)


at_first_loop.append(_note_devices)

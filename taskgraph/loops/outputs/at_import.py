"""Install the hooks that watch a script's setup code, from the import of taskgraph to the first loop.

No job exists yet at that time, but two things must not be missed. The setup code of a relaunch may overwrite the job's
output files, so its changes are recorded. And if the script fails before its loop, ``taskgraph run`` needs the cause to
decide whether, and on which hosts, to launch it again.
"""

from __future__ import annotations

import atexit
import os
import socket
import sys
import time
from contextlib import suppress

from taskgraph._native.state.interpreter import exit_argument
from taskgraph.config import from_environment
from taskgraph.core.engine.host.early_failures import leave_failure
from taskgraph.core.protocol.host_failure import HostFailure
from taskgraph.core.system.causes import Cause, fault_of
from taskgraph.core.system.origin import journal_pauses
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.errors import Interrupted, UsageError
from taskgraph.launch.lone_rank import is_misled
from taskgraph.loops.outputs.run_twice import why_not_twice
from taskgraph.loops.outputs.start import ProgramStart
from taskgraph.notices import say
from taskgraph.state.outputs.file_events import listeners
from taskgraph.state.registry.adapter import at_first_loop, load_adapters

program_start = ProgramStart()


def watch_start() -> None:
    """Load ``libjournal.so``, and record what the script does from now on."""
    program_start.listen()
    listeners.append(program_start.hear)
    journal_pauses.append(program_start.unrecorded)
    atexit.register(program_start.leave_at_exit)
    atexit.register(program_start.temporaries.remove_links)

    # From the first loop on, the job itself reports an exception of the program.
    atexit.register(_note_early_failure)
    at_first_loop.append(lambda: atexit.unregister(_note_early_failure))


def _note_early_failure() -> None:
    """At exit, report a failure of the setup code to ``taskgraph run``.

    Three kinds of failure are reported:

    - The setup code cannot run twice, because it trips over its own files. Another launch would fail in the same way.
      If no supervisor has relaunched the script, the explanation is printed instead.
    - The host may be to blame: a device has failed, or code fails that succeeded in an earlier launch.
    - A library has mistaken a single rank for a parallel run, which the next launch can prevent
      (`launch/lone_rank.py`).
    """
    error = getattr(sys, "last_value", None)
    attempt = SupervisedAttempt.of(from_environment("supervised", os.environ))
    ending = error or (SystemExit(message) if isinstance(message := exit_argument(), str) else None)
    if ending is None or (attempt is None and not program_start.is_relaunch):
        return
    with suppress(UsageError):
        load_adapters()
    fault, has_state = fault_of(error), attempt is not None and attempt.has_state
    why = fault is None and (program_start.is_relaunch or has_state) and why_not_twice(ending, is_before_loop=True)
    host = os.environ.get("SLURMD_NODENAME") or socket.gethostname()
    if why and (attempt is None or not attempt.number):  # not a supervisor's relaunch, so print it here
        say(why)
    elif why and attempt is not None:
        leave_failure(attempt.supervisor_id, HostFailure(host, why, False, time.time(), is_of_program=True))
    elif error is not None and attempt is not None and (fault is Cause.DEVICE or (fault is None and has_state)):
        failure = HostFailure(host, str(Interrupted(error)), fault is Cause.DEVICE, time.time())
        leave_failure(attempt.supervisor_id, failure)
    elif error is not None and attempt is not None and not attempt.number and is_misled(error, os.environ):
        failure = HostFailure(host, str(Interrupted(error)), False, time.time(), is_of_launcher=True)
        leave_failure(attempt.supervisor_id, failure)

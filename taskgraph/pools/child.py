"""The program of a rank's child: it runs either calls or ``main``."""

from __future__ import annotations

import faulthandler
import os
import socket
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib import import_module
from itertools import chain
from pathlib import Path
from typing import Any

from taskgraph.core.system.child_process import has_received_sigterm
from taskgraph.core.system.warning_handler import name_warnings
from taskgraph.pools import messages
from taskgraph.pools.blobs import BlobCache
from taskgraph.pools.calls import unpack
from taskgraph.pools.connection import MessageSocket
from taskgraph.pools.host_blobs import HostBlobs
from taskgraph.pools.memmaps import explain_write
from taskgraph.pools.pickling import CallContents, classes_among
from taskgraph.pools.places import MISSING, value_at
from taskgraph.pools.program import call_main
from taskgraph.pools.remote import RemoteExecutor
from taskgraph.pools.running import (
    CallRunner,
    failures_behind,
    namespaces_of,
    outcome_of,
    outcome_of_error,
    sequential_joblib,
)
from taskgraph.pools.script import ScriptDefinitions, pass_on_to_subprocesses
from taskgraph.pools.settings import ChildSettings
from taskgraph.pools.sources import ImportWatch
from taskgraph.state.objects import seeds


def serve(descriptor: int) -> None:
    """Do what the rank at the other end of a socket asks for."""
    faulthandler.enable()
    name_warnings()
    seeds.stop_watching()
    pass_on_to_subprocesses()
    os.set_inheritable(descriptor, False)
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]  # this process may be killed at any time
    rank = MessageSocket[Any, Any](socket.socket(fileno=descriptor))
    arrived = chain.from_iterable(iter(rank.receive, []))
    if (setup := next(arrived, None)) is not None:
        sys.argv[:] = setup.argv
        if isinstance(setup, messages.MainSetup):
            _run_main(rank, setup)
            return  # a thread of its executor still reads from the socket
        _run_calls(rank, arrived, setup)
    rank.socket.detach()


def _run_calls(
    rank: MessageSocket[messages.FromWorker, messages.CallBatch],
    arrived: Iterator[Any],
    setup: messages.WorkerSetup,
) -> None:
    with suppress(OSError):  # if memory runs out, the kernel should kill a call rather than a rank
        Path("/proc/self/oom_score_adj").write_text("500", encoding="ascii")

    def begins() -> None:
        imports.begin_call()
        if setup.is_timed:
            rank.send(messages.CallBegan())

    with sequential_joblib():
        imports, blobs, host = ImportWatch(), BlobCache(), HostBlobs(setup.blob_directory)
        settings = ChildSettings(host.opened(setup.script))
        if (job := next(arrived, None)) is None:
            return
        runner = CallRunner(job.seed, setup.initializer, is_stored=setup.is_stored, prepare=settings.apply)
        for calls, expires in arrived:
            for call in list(map(blobs.fill, calls)):
                outcome = _run_call(runner, host, call, begins)
                if sources := imports.news():
                    rank.send(messages.NewSources(sources))
                rank.send(outcome)
                if outcome.kind == "interrupted" or time.monotonic() > expires:  # after the send: see `Station`
                    break
            if len(calls) > 1:
                rank.send(messages.BatchEnded())


def _run_call(
    runner: CallRunner, host: HostBlobs, call: messages.PackedCall, begins: Callable[[], None]
) -> messages.CallOutcome:
    try:
        call = host.opened(call)
    except OSError as error:  # a recovery removes the files
        return messages.CallOutcome(call.key, "interrupted", text=f"could not read a large argument ({error})")
    if not has_received_sigterm():
        outcome = runner.run(call, begins)
        if not has_received_sigterm():  # or it may have killed a subprocess, whose failure would pass for a result
            return outcome
    return messages.CallOutcome(call.key, "interrupted", text="received SIGTERM")


def _run_main(rank: MessageSocket[messages.FromMain, messages.ToMain], setup: messages.MainSetup) -> None:
    host, contents = HostBlobs(setup.blob_directory), CallContents([], [], [])
    end: Callable[[messages.MainEnded], None] = rank.send
    try:
        settings = ChildSettings(host.opened(setup.script))
        main, contents = unpack(host.opened(setup.call))
        setup.call.blobs.clear()
        with ScriptDefinitions(contents.definitions):
            _connect_to_modules(setup, contents)
            executor = RemoteExecutor(rank, setup, host, settings)
            end = executor._end
            result = call_main(main, executor, setup.generators)
            message = messages.MainEnded(outcome_of(b"", result, classes_among(contents.definitions)), [])
    except BaseException as error:
        explain_write(error, contents.mapped)
        message = messages.MainEnded(outcome_of_error(b"", error, ()), failures_behind(error))
    sys.stdout.flush()
    end(message)


def _connect_to_modules(setup: messages.MainSetup, contents: CallContents) -> None:
    """Import the modules that keys have to cover, and undo the copying of what the script has imported from them."""
    for name in setup.modules:
        with suppress(ImportError):  # the script may have loaded it from a path
            import_module(name)
    for namespace in namespaces_of(contents.definitions):
        for name in setup.aliases.keys() & namespace.keys() if namespace.get("__name__") == "__main__" else ():
            with suppress(ImportError):
                import_module(setup.aliases[name][0])
                if (value := value_at(setup.aliases[name])) is not MISSING:
                    namespace[name] = value

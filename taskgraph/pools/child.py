"""The program of a rank's child: it runs either calls or ``main``."""

from __future__ import annotations

import os
import signal
import socket
import sys
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any

from taskgraph.pools.blobs import BlobCache
from taskgraph.pools.calls import unpack
from taskgraph.pools.connection import STOP_SIGNALS, MessageSocket
from taskgraph.pools.memmaps import explaining_writes
from taskgraph.pools.messages import PackedCall
from taskgraph.pools.pickling import MappedBlob, classes_among
from taskgraph.pools.program import call_main
from taskgraph.pools.remote import RemoteExecutor
from taskgraph.pools.running import CallRunner, outcome_of, outcome_of_error, sequential_joblib
from taskgraph.pools.settings import ModuleSettings, SettingsOfCalls, compare_with_script
from taskgraph.pools.sources import ImportWatch
from taskgraph.protocol.stopping import WARNINGS
from taskgraph.state import random_state, seeds
from taskgraph.system.warning_handler import name_warnings

_MAPPED_BYTES = 16 << 20
"""Smaller blobs are copied for each call, since each mapping takes a file descriptor."""


def serve(descriptor: int) -> None:
    """Do what the rank at the other end of a socket asks for."""
    _survive_stop_signals()
    name_warnings()
    seeds.stop_watching()
    os.set_inheritable(descriptor, False)
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]  # this process may be killed at any time
    rank = MessageSocket(socket.socket(fileno=descriptor))
    messages = chain.from_iterable(iter(rank.receive, []))
    for role, sys.argv[:], arguments in messages:
        if role == "main":
            _run_main(rank, *arguments)
        else:
            _run_calls(rank, messages, *arguments)
        break
    rank.socket.detach()


def _survive_stop_signals() -> None:
    # Subprocesses inherit an ignored signal, but not a handler. They should survive a warning too, whereas a call must
    # still be able to terminate them.
    for number in STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN if number in WARNINGS else lambda number, frame: None)
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)


def _run_calls(
    rank: MessageSocket, calls: Iterator[PackedCall], seed: int, initializer: PackedCall | None, is_timed: bool
) -> None:
    with suppress(OSError):  # if memory runs out, the kernel should kill a call rather than a rank
        Path("/proc/self/oom_score_adj").write_text("500", encoding="ascii")
    blobs = BlobCache(lambda blob: MappedBlob(blob) if len(blob) >= _MAPPED_BYTES else blob)
    imports = ImportWatch()

    def begins() -> None:
        imports.begin_call()
        if is_timed:
            rank.send(None)

    with sequential_joblib():
        runner = CallRunner(seed, initializer)
        for call in map(blobs.fill, calls):
            outcome = runner.run(call, begins)
            rank.send((outcome, imports.news()))


def _run_main(
    rank: MessageSocket,
    call: PackedCall,
    settings: ModuleSettings,
    has_initializer: bool,
    salt: bytes,
    generators: random_state.States,
    width: int,
    ranks: int,
) -> None:
    executor = None
    try:
        with explaining_writes(set()):
            main, definitions = unpack(call)
            call.blobs.clear()
            _define_in_script(definitions)
            compare_with_script(settings)
            executor = RemoteExecutor(rank, salt, ranks, SettingsOfCalls(has_initializer=has_initializer))
            outcome = outcome_of(b"", call_main(main, executor, width, generators), classes_among(definitions))
    except BaseException as error:
        outcome = outcome_of_error(b"", error, ())
    sys.stdout.flush()
    if executor is None:
        rank.send(("end", outcome))
    else:
        executor.tell("end", outcome)


def _define_in_script(definitions: list[Any]) -> None:
    """Let the standard pickle find the script's classes and functions, so that ``main`` can save a model."""
    for definition in definitions:
        if definition.__module__ == "__main__":
            setattr(sys.modules["__main__"], definition.__qualname__, definition)

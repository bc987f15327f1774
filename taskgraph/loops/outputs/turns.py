"""Let processes on different hosts take turns, with nothing but a shared directory.

Locks cannot do that, since they may hold only within a host. But renaming a directory onto one that is not empty fails
on every file system. So the directory `turn` exists while a process has its turn. It contains one file, which is named
after that process, and grows as long as the process lives.
"""

from __future__ import annotations

import errno
import os
import secrets
import shutil
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from taskgraph.core.system.host_directory import machine
from taskgraph.core.system.origin import own_work
from taskgraph.core.system.processes import Process, alive

SILENT_S = 30.0
"""A process on another host counts as dead once its file has not grown for this many seconds."""
_PULSE_S = 1.0
_POLL_S = 0.2


@contextmanager
def own_turn(turn: Path) -> Iterator[None]:
    """Wait until no other process is within this context for the path `turn`. Raises OSError if it is not writable."""
    me = Process.current()
    name = f"{secrets.token_hex(8)} {me.pid} {me.start} {machine()}"
    draft, is_over = turn.with_name(f"{turn.name}.{name.split()[0]}"), threading.Event()
    draft.mkdir()
    try:
        (draft / name).touch()
        _take(draft, turn)
        pulse = threading.Thread(target=_pulse, args=(turn / name, is_over), name="taskgraph-turn", daemon=True)
        pulse.start()
        try:
            yield
        finally:
            is_over.set()
            pulse.join(SILENT_S)
            _end(turn, name)
    finally:
        shutil.rmtree(draft, ignore_errors=True)


def _take(draft: Path, turn: Path) -> None:
    seen, seen_at = ("", 0), time.monotonic()
    while True:
        try:
            draft.rename(turn)
            return
        except OSError as error:
            if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):
                raise
        with suppress(FileNotFoundError):
            for name in os.listdir(turn):
                with (turn / name).open("rb") as file:  # opening makes a client ask the server for the size
                    holder = name, os.fstat(file.fileno()).st_size
                if holder != seen:
                    seen, seen_at = holder, time.monotonic()
                if _has_died_here(name) or time.monotonic() > seen_at + SILENT_S:
                    _end(turn, name)
        time.sleep(_POLL_S)


def _has_died_here(name: str) -> bool:
    _, pid, start, where = name.split(" ", 3)
    return where == machine() and not alive(Process(int(pid), int(start)))


def _end(turn: Path, name: str) -> None:
    """End the turn of the process `name`. Neither call affects the turn of another one that has begun meanwhile."""
    with suppress(OSError):
        (turn / name).unlink()
        turn.rmdir()


def _pulse(file: Path, is_over: threading.Event) -> None:
    while not is_over.wait(_PULSE_S):
        with own_work(), suppress(OSError), open(os.open(file, os.O_WRONLY | os.O_APPEND), "wb", 0) as stream:
            stream.write(b".")

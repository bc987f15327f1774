"""Let one rank of a machine look at a shared file system for the others, also before MPI has started.

The first rank with a question binds an abstract socket that is named after it, and listens once the answer is in a
memory file. The others connect only to learn its pid, and read that file through ``/proc``. This needs no thread and
leaves nothing behind. Whenever it fails, a rank finds the answer by itself.
"""

from __future__ import annotations

import errno
import hashlib
import os
import pickle
import socket
import struct
import time
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

from taskgraph.config import from_environment
from taskgraph.core.system.launcher import rank_in
from taskgraph.core.system.memory_file import memory_file
from taskgraph.core.system.origin import own_work
from taskgraph.core.system.waiter.fork import parent_of_ranks

T = TypeVar("T")

PATIENCE_S = 60.0
"""How long a rank waits for the answer of another one."""
_POLL_S = 0.005
_MOST_DESCRIPTORS = 16
_CREDENTIALS = struct.Struct("iII")

_asked: Counter[str] = Counter()
_descriptors: deque[int] = deque()


def once_on_host(question: tuple[object, ...], find: Callable[[], T]) -> T:
    """Return the result of `find`, from the first rank of this launch and machine that has asked `question`.

    If ranks repeat a question, each repetition gets a new answer. No rank waits for another one to ask.

    Parameters
    ----------
    question
        All that the result depends on, apart from the working directory. Ranks compare its `repr`.
    find
        Must not wait for other ranks. If it raises, the other ranks call their own.
    """
    if (rank := rank_in(os.environ)) is None:
        return find()
    with own_work():
        try:
            name = _name_of(question)
            claim = _claim_or_wait(name)
        except OSError:
            claim = None
        if isinstance(claim, int) and (found := _read_answer(claim, name)) and found[0] != rank:
            answer: T = found[1]  # the same rank would mean two child processes of it, which may ask at any time
            return answer
    if not isinstance(claim, socket.socket):
        return find()
    try:
        answer = find()
        with own_work(), suppress(OSError), open(_keep(memory_file(name)), "wb", closefd=False) as file:
            file.write(pickle.dumps((rank, answer)))
        return answer
    finally:
        claim.listen(socket.SOMAXCONN)
        _keep(claim.detach())


def _name_of(question: tuple[object, ...]) -> str:
    launch = parent_of_ranks(), os.environ.get("PMIX_NAMESPACE"), from_environment("supervised", os.environ)
    view = os.getuid(), os.readlink("/proc/self/ns/mnt"), os.getcwd()
    _asked[text := ascii((launch, view, question))] += 1
    return f"taskgraph-answer-{hashlib.sha256(f'{_asked[text]} {text}'.encode()).hexdigest()[:32]}"


def _claim_or_wait(name: str) -> socket.socket | int | None:
    """Return the bound socket if this process is the first, or else the pid of the first once that has finished."""
    until = time.monotonic() + PATIENCE_S
    while time.monotonic() < until:
        with socket.socket(socket.AF_UNIX) as one:
            try:
                one.bind(f"\0{name}")
                return socket.socket(fileno=one.detach())
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
            one.setblocking(False)
            with suppress(ConnectionRefusedError):
                one.connect(f"\0{name}")
                pid, user, _ = _CREDENTIALS.unpack(
                    one.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
                )
                return int(pid) if user == os.geteuid() else None  # any user can bind any name
        time.sleep(_POLL_S)
    return None


def _read_answer(pid: int, name: str) -> tuple[int, Any] | None:
    """Return the rank of the process `pid` and its answer, or None if it has none."""
    with suppress(OSError):
        for path in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError, EOFError, pickle.UnpicklingError):
                if os.readlink(path).startswith(f"/memfd:{name}"):
                    with path.open("rb") as file:  # the number may have been reused meanwhile, so check again
                        if os.readlink(f"/proc/self/fd/{file.fileno()}").startswith(f"/memfd:{name}"):
                            found: tuple[int, Any] = pickle.load(file)
                            return found
    return None


def _keep(descriptor: int) -> int:
    """Keep a descriptor open for slower ranks, and close the oldest ones. A sweep may ask thousands of questions."""
    _descriptors.append(descriptor)
    if len(_descriptors) > _MOST_DESCRIPTORS:
        with suppress(OSError):
            os.close(_descriptors.popleft())
    return descriptor

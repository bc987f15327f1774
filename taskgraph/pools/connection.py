"""A rank's child processes, and the sockets to them.

`multiprocessing` does not fit. Its fork would copy a process with MPI's threads, its spawn would run the script again,
and its pipes block, whereas a rank must never wait for a child: that would stop all other ranks.
"""

from __future__ import annotations

import os
import pickle
import select
import signal
import socket
import struct
import subprocess
import sys
from collections import deque
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import Any

import psutil

from taskgraph.rank.threads.limit import thread_limit
from taskgraph.system.launcher import LAUNCHERS_OWN, LONE_RANK
from taskgraph.system.processes import blocked, tied
from taskgraph.system.thread_variables import USUAL

STOP_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM, signal.SIGINT)
"""Launchers and batch systems send these to all processes, but only the rank may act on them."""

_LENGTH = struct.Struct("<Q")
_START = "import sys; sys.path[:] = {path!r}; from taskgraph.pools.child import serve; serve({descriptor})"


class MessageSocket:
    """Carries pickled messages. It blocks only if its socket does."""

    def __init__(self, end: socket.socket) -> None:
        self.socket = end
        self.unsent = deque[memoryview]()
        self.is_closed = False
        self._received, self._buffer = bytearray(), memoryview(bytearray(1 << 18))

    def send(self, message: object) -> None:
        """Send a message, or as much of it as fits."""
        pickled = pickle.dumps(message, 5)
        self.unsent.append(memoryview(_LENGTH.pack(len(pickled)) + pickled))
        self.flush()

    def flush(self) -> None:
        """Continue to send. If the other end has died, `receive` will notice."""
        with suppress(BlockingIOError, ConnectionError):
            while self.unsent:
                self.unsent[0] = self.unsent[0][self.socket.send(self.unsent[0]) :]
                if not self.unsent[0]:
                    self.unsent.popleft()

    def receive(self) -> list[Any]:
        """Read until at least one message is complete, or nothing more has arrived."""
        messages: list[Any] = []
        while not messages and not self.is_closed:
            try:
                count = self.socket.recv_into(self._buffer)
            except BlockingIOError:
                break
            except ConnectionError:
                count = 0
            self.is_closed = not count
            self._received += self._buffer[:count]
            while len(self._received) >= _LENGTH.size:
                stop = _LENGTH.size + _LENGTH.unpack_from(self._received)[0]
                if stop > len(self._received):
                    break
                messages.append(pickle.loads(memoryview(self._received)[_LENGTH.size : stop]))
                del self._received[:stop]
        return messages


class PoolChild(MessageSocket):
    """A new Python process that runs ``main`` or calls, and that dies with this rank."""

    def __init__(self, role: str, *arguments: object) -> None:
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        super().__init__(ours)
        flags = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]  # as multiprocessing does
        code = _START.format(path=list(map(str, sys.path)), descriptor=theirs.fileno())
        with theirs, ExitStack() as signals:
            for number in STOP_SIGNALS:
                signals.enter_context(blocked(number))
            self._process = subprocess.Popen(
                tied([sys.executable, *flags, "-c", code]),
                env=_environment(),
                stdin=None if role == "main" else subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
            )
        self.send((role, sys.argv, arguments))

    def exchange(self) -> list[Any]:
        """Send and receive what is possible now."""
        if self.unsent:
            self.flush()
        messages = self.receive()
        if not messages and self._process.poll() is not None:  # its own children may keep the socket open
            messages = self.receive()
            self.is_closed = not messages
        return messages

    def end(self, patience_s: float = 0.0) -> str:
        """Give the process some time to exit, then kill it and its children. Return how it has ended."""
        self.socket.close()
        try:
            status = self._process.wait(patience_s)
        except subprocess.TimeoutExpired:
            descendants = psutil.Process(self._process.pid).children(recursive=True)
            self._process.kill()
            for process in descendants:
                with suppress(psutil.Error):
                    process.kill()
            status = -signal.SIGKILL
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(1)
        if status >= 0:
            return f"exited with status {status}"
        return f"was killed by signal {-status} ({signal.strsignal(-status)})"


def _environment() -> dict[str, str]:
    hidden = (*LAUNCHERS_OWN, LONE_RANK, "TASKGRAPH_")
    environ = {name: value for name, value in os.environ.items() if not name.startswith(hidden)}
    environ.setdefault("PYTHONHASHSEED", "0")  # or the order of a set would depend on the rank
    return environ | dict.fromkeys(USUAL, str(thread_limit.count or 1))


def wait_for(children: Sequence[PoolChild | None], seconds: float) -> None:
    """Sleep until there is something to exchange with a child, or the time is over."""
    poll = select.poll()
    for child in filter(None, children):
        poll.register(child.socket, select.POLLIN | (select.POLLOUT if child.unsent else 0))
    poll.poll(1000 * max(seconds, 0.0))

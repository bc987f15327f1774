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
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Generic, TypeVar

from taskgraph.core.rank.threads.limit import thread_limit
from taskgraph.core.system.child_process import ChildProcess, end_children
from taskgraph.core.system.child_usage import CHILD_USAGE
from taskgraph.pools.messages import JobSeed, MainSetup, WorkerSetup

_Sent = TypeVar("_Sent")
_Received = TypeVar("_Received")

_LENGTH = struct.Struct("<Q")


class MessageSocket(Generic[_Sent, _Received]):
    """Carries pickled messages. It blocks only if its socket does."""

    def __init__(self, end: socket.socket) -> None:
        self.socket = end
        self.unsent = deque[memoryview]()
        self.is_closed = False
        self._received, self._buffer = bytearray(), memoryview(bytearray(1 << 18))

    def send(self, message: _Sent | MainSetup | WorkerSetup | JobSeed) -> None:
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

    def receive(self) -> list[_Received]:
        """Read until at least one message is complete, or nothing more has arrived."""
        messages: list[_Received] = []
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


class PoolChild(MessageSocket[_Sent, _Received]):
    """A new Python process that runs ``main`` or calls, and that dies with this rank."""

    def __init__(self, setup: MainSetup | WorkerSetup) -> None:
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        super().__init__(ours)
        is_worker = isinstance(setup, WorkerSetup)
        self._child = ChildProcess(shares_cpus=is_worker)
        with theirs:
            self._process = self._child.spawn(
                f"from taskgraph.pools.child import serve; serve({theirs.fileno()})",
                threads=thread_limit.count or 1,
                stdin=subprocess.DEVNULL if is_worker else None,
                pass_fds=[theirs.fileno()],
            )
        self.send(setup)

    def exchange(self) -> list[_Received]:
        """Send and receive what is possible now."""
        if self.unsent:
            self.flush()
        messages = self.receive()
        if not messages and self._has_exited():  # its own children may keep the socket open
            messages = self.receive()
            self.is_closed = not messages
        return messages

    def dismiss(self) -> None:
        """Let a worker exit by itself."""
        with suppress(OSError):
            self.socket.shutdown(socket.SHUT_WR)

    def _has_exited(self) -> bool:
        """Look without reaping the process, which `end` does."""
        try:
            return os.waitid(os.P_PID, self._process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
        except ChildProcessError:
            return True

    def end(self, patience_s: float = 0.0) -> str:
        """Give the process some time to exit, then kill it and all that it has started. Return how it has ended."""
        self.socket.close()
        deadline = time.monotonic() + patience_s
        while not self._has_exited() and time.monotonic() < deadline:
            time.sleep(0.005)
        end_children([self._child])
        status: int = -signal.SIGKILL
        with suppress(subprocess.TimeoutExpired), CHILD_USAGE.own_child():
            status = self._process.wait(1)
        if status >= 0:
            return f"exited with status {status}"
        return f"was killed by signal {-status} ({signal.strsignal(-status)})"


def wait_for(children: Sequence[PoolChild[Any, Any] | None], seconds: float) -> None:
    """Sleep until there is something to exchange with a child, or the time is over."""
    poll = select.poll()
    for child in filter(None, children):
        poll.register(child.socket, select.POLLIN | (select.POLLOUT if child.unsent else 0))
    poll.poll(1000 * max(seconds, 0.0))

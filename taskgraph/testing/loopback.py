"""The transport for ranks that are threads of one process. It carries values through queues instead of MPI.

Layout, channels, epochs and commits use the same code as under MPI.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any

from taskgraph._native.channels.channel import EpochRunner, Port, Pump, own_copy
from taskgraph._native.commits.committer import Committer
from taskgraph.core.system.transport import Handlers
from taskgraph.core.tasks.codec import Codec
from taskgraph.errors import EpochAborted
from taskgraph.ids import Epoch, Generation, Rank

_IDLE_S = 0.02

_Value = tuple[int, int, object]
_Control = tuple[Rank, int, Epoch, Any]


class Loopback:
    """The queues that connect the threads of one job."""

    def __init__(self, ranks: int) -> None:
        self.inboxes: list[queue.SimpleQueue[_Value | _Control | None]] = [queue.SimpleQueue() for _ in range(ranks)]
        self.over = threading.Event()

    def abort(self) -> None:
        """Make every wait of every rank raise `EpochAborted`."""
        self.over.set()
        for inbox in self.inboxes:
            inbox.put(None)


class LoopbackPort(Port):
    """Sends values to one other thread."""

    def __init__(self, post: Callable[[_Value], None], codec: Codec) -> None:
        self._post = post
        self._codec = codec

    def send(self, channel: int, epoch: int, value: object, copy: bool) -> int:
        """Put a copy of the value into the other thread's inbox."""
        self._post((channel, epoch, own_copy(value, self._codec)))
        return 0


class LoopbackTransport(Pump):
    """The `Transport` of one thread."""

    streams_copies = moves_in_background = is_receiving = awaits_sends = False

    def __init__(self, network: Loopback, rank: Rank, runner: EpochRunner, codec: Codec, handlers: Handlers) -> None:
        self._network = network
        self._rank = rank
        self._runner = runner
        runner.attach(self)
        self._codec = codec
        self._handlers = handlers
        self._ports = [LoopbackPort(partial(self._post, peer), codec) for peer in range(len(network.inboxes))]
        self.on_idle: Callable[[], None] | None = None
        self.urgent: Collection[int] = ()
        self.uncounted = self.sent = self.received = 0

    def peer(self, rank: Rank) -> Port:
        """Return the port to another thread."""
        return self._ports[rank]

    def listen(self, ranks: Sequence[Rank]) -> None:
        """Do nothing. The queue receives from all threads."""

    def find_senders(self) -> None:
        """Do nothing, like `listen`."""

    def remove_peer(self, peer: Rank) -> None:
        """Do nothing. No message waits for its receiver."""

    def send_control(self, peer: Rank, topic: int, epoch: Epoch, data: bytes) -> int:
        """Put a control message into the other thread's inbox."""
        self._post(peer, (self._rank, topic, epoch, data))
        return 0

    def send_bulk(self, peer: Rank, topic: int, frames: list[Any]) -> None:
        """Put copies of the frames into the other thread's inbox."""
        self._post(peer, (self._rank, topic, 0, [bytearray(frame) for frame in frames]))

    def attach_committer(self, committer: Committer) -> bool:
        """Return False: without slots the committer is not used, and only the member commits."""
        return False

    def finish_sends(self) -> None:
        """Hand back the arrays that were put with ``copy=False``. Every send is complete as soon as it is made."""
        self._runner.give_back()

    def release_backlog(self) -> None:
        """Do nothing: no message is deferred."""

    def finish_copies(self) -> None:
        """Do nothing. All ranks share one host, so there are no copies."""

    def pump(self) -> int:
        """Wait for one message and deliver it."""
        while True:
            try:
                message = self._network.inboxes[self._rank].get(timeout=_IDLE_S if self.on_idle else None)
            except queue.Empty:
                on_idle, self.on_idle = self.on_idle, None
                if on_idle is not None:
                    on_idle()
                continue
            self._deliver(message)
            return 1

    def poll(self) -> int:
        """Deliver one message if one is waiting. Return how many were delivered."""
        try:
            self._deliver(self._network.inboxes[self._rank].get_nowait())
        except queue.Empty:
            return 0
        return 1

    def drain(self) -> int:
        """Deliver all waiting messages. Return how many there were."""
        count = 0
        while self.poll():
            count += 1
        return count

    def send_copy(self, peer: Rank, frames: list[Any]) -> int:
        """Raise AssertionError. This is never called, because all ranks share one host."""
        raise AssertionError(peer)

    def send_blocks(self, peer: Rank, frames: list[Any]) -> int:
        """Raise AssertionError, like `send_copy`."""
        raise AssertionError(peer)

    def serve(self) -> bool:
        """Deliver one message if one is waiting. Return True if there was one."""
        return bool(self.poll())

    def end_generation(self) -> None:
        """Do nothing. A generation ends only with the job."""

    def adopt(self, generation: Generation) -> None:
        """Do nothing. Threads do not die, so there is only one generation."""

    def deliver_early(self) -> None:
        """Do nothing. With one generation, no message arrives early."""

    def abandon(self) -> None:
        """Do nothing: there is no work in the background."""

    def close(self) -> int:
        """Return 0: no send is ever pending."""
        return 0

    def _is_counted(self, message: _Value | _Control) -> bool:
        return len(message) == 3 or not self.uncounted >> message[1] & 1

    def _post(self, peer: Rank, message: _Value | _Control) -> None:
        self.sent += self._is_counted(message)
        self._network.inboxes[peer].put(message)

    def _deliver(self, message: _Value | _Control | None) -> None:
        if self._network.over.is_set() or message is None:
            raise EpochAborted
        self.received += self._is_counted(message)
        if len(message) == 3:
            self._runner.accept(*message)
        else:
            self._handlers.on_control(*message)

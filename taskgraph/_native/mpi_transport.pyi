"""The transport: the messages that one rank sends to others and receives from them over MPI.

Importing this module loads the MPI library. Call `taskgraph.system.mpi_version.check` before.

Rule 1: a buffer stays alive until its request is complete.
Rule 2: only the thread that initialized MPI may use this module.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Any, Protocol, final

import numpy as np

from taskgraph._native.channel import EpochRunner, Port
from taskgraph._native.committer import Committer
from taskgraph._native.mpi_sender import MpiSender
from taskgraph.ids import Generation, Rank

class _Codec(Protocol):
    def encode(self, value: object) -> list[Any]: ...
    def dump_dtype(self, dtype: np.dtype[Any]) -> bytes: ...
    def decode(self, frames: list[Any]) -> object: ...
    def load_dtype(self, data: bytes) -> np.dtype[Any]: ...

class _Handlers(Protocol):
    @property
    def on_control(self) -> Callable[[Rank, int, int, Any], object]: ...
    @property
    def on_copy(self) -> Callable[[Rank, list[Any]], object]: ...
    @property
    def on_stray(self) -> Callable[[Rank, Generation], object]: ...
    @property
    def on_lost(self) -> Callable[[Rank], object]: ...

@final
class Peer(Port):
    @property
    def rank(self) -> Rank:
        """The rank at the other end."""

@final
class MpiTransport(MpiSender):
    on_idle: Callable[[], None] | None
    """Called when a wait has lasted for `idle_s` seconds. It is called once, and then set to None."""

    urgent: Collection[int]
    """Topics of control messages that are delivered in every generation."""

    @property
    def moves_in_background(self) -> bool: ...
    @property
    def is_receiving(self) -> bool: ...
    def __init__(
        self,
        comm: int,
        word: memoryview,
        epoch: EpochRunner,
        codec: _Codec,
        handlers: _Handlers,
        spin_s: float,
        doze_s: float,
        idle_s: float = 0.02,
        allows_thread: bool = True,
    ) -> None: ...
    def send_bulk(self, peer: Rank, topic: int, frames: list[Any]) -> None: ...
    def finish_sends(self) -> None: ...
    def release_backlog(self) -> None: ...
    def finish_copies(self) -> None: ...
    def serve(self) -> bool: ...
    def peer(self, rank: Rank) -> Peer: ...
    def listen(self, ranks: Sequence[Rank]) -> None: ...
    def attach_committer(self, committer: Committer) -> bool: ...
    def adopt(self, generation: Generation) -> None: ...
    def deliver_early(self) -> None: ...
    def close(self) -> int: ...

from collections.abc import Callable, Sized
from typing import Any, Final, Protocol, final

from taskgraph._native.commits.commit_record import CommitRecord
from taskgraph._native.commits.fast_commit import FastCommit
from taskgraph._native.snapshots.slots import SlotTable
from taskgraph._native.snapshots.slotwriter import SlotWriter

COMMITTED: Final[int]
LEFT: Final[int]
NOT_DONE: Final[int]

class _Transport(Protocol):
    def pump(self) -> int: ...
    def send_control(self, peer: int, topic: int, epoch: int, data: bytes) -> object: ...
    def send_copy(self, peer: int, frames: list[Any]) -> object: ...

@final
class Committer:
    def __init__(
        self,
        transport: _Transport | None,
        table: SlotTable | None,
        line: CommitRecord | None,
        queue: Sized,
        note_bits: int,
    ) -> None: ...
    def begin(
        self,
        fast: FastCommit,
        generation: int,
        writers: list[SlotWriter] | None,
        copy: Callable[[int], None] | None,
        backup_writers: dict[int, SlotWriter],
    ) -> None: ...
    def limit(self, seconds: float) -> None: ...
    def end(self) -> None: ...
    @property
    def saving_ns(self) -> int: ...
    @property
    def waiting_ns(self) -> int: ...
    def commit(self, idle: int, balance: int, vote: int = ...) -> int: ...
    def receive_copies(self, source: int, copies: list[list[Any]]) -> int: ...
    def receive_copy(self, source: int, frames: list[Any]) -> bool: ...
    def receive(self, source: int, topic: int, data: bytes) -> bool: ...

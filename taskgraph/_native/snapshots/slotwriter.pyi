from collections.abc import Callable, Iterable, Sequence
from typing import Any, Self, final

from numpy.typing import NDArray
from typing_extensions import Buffer

from taskgraph._native.snapshots.blocks import Blocks
from taskgraph._native.snapshots.slots import SlotTable

@final
class SlotWriter:
    version: int
    def __new__(cls, table: SlotTable, task: int, form: int, room: int) -> Self: ...
    @property
    def task(self) -> int: ...
    @property
    def generation(self) -> int: ...
    def repeat(
        self,
        generation: int,
        arrays: Sequence[NDArray[Any] | Buffer] | None,
        slots: Iterable[tuple[int, Blocks]],
        newest: int,
        cycle: int,
        boundary: int,
        checksum: int,
        guard: Callable[[], bool] | None = None,
    ) -> None: ...
    def forget(self) -> None: ...
    def written(self) -> list[tuple[int, int, int, int, int]]: ...
    def change(self, lead: bytes) -> list[bytes | memoryview]: ...
    def write(self, boundary: int, generation: int, note: int) -> bool: ...

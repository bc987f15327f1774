from collections.abc import Callable, Iterable
from typing import Any

from numpy.typing import NDArray
from typing_extensions import disjoint_base

from taskgraph._native.state.records import Form

@disjoint_base
class TableWriter:
    def __init__(
        self,
        form_of_class: Callable[[type], Form],
        attributes_of: Callable[[object], dict[str, object]],
        scratch: set[int],
        *,
        most_nodes: int,
        long_list: int,
        large: int,
    ) -> None: ...
    def add_variable(self, name: str, value: object) -> None: ...
    def written(self, small_part: int) -> tuple[bytes, bytes]: ...
    def earlier_path(self, path: str, value: object) -> str | None: ...
    def fits(self, count: int) -> bool: ...
    def open(self, form: Form, items: Iterable[object]) -> None: ...
    def add_small(self, data: bytes) -> int: ...

def as_numbers(values: list[Any]) -> NDArray[Any] | None: ...

from collections.abc import Callable
from typing import Any

def stretches(
    items: list[Any], references: int = 0, excluded: set[int] | None = None
) -> list[tuple[int, int, tuple[str, ...] | None, str, bytes]]: ...
def in_columns(
    items: list[Any], references: int, is_plain: Callable[[type], bool]
) -> list[tuple[int, int, type, list[str], list[list[Any]]]]: ...

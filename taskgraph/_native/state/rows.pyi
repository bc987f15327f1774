from typing import Any

def stretches(
    items: list[Any], references: int = 0, excluded: set[int] | None = None
) -> list[tuple[int, int, tuple[str, ...] | None, str, bytes]]: ...

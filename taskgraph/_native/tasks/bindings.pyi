from collections.abc import Iterable
from typing import Any, final

from numpy.typing import NDArray

__pyx_capi__: dict[str, object]

@final
class Bindings:
    links: list[tuple[Any, Any, Any]] | None
    def __init__(self, views: Iterable[NDArray[Any]]) -> None: ...

def first_changed(tasks: list[Bindings | None], start: int = 0) -> int: ...
def is_referred_to(view: NDArray[Any]) -> bool: ...

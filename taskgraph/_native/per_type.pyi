"""Remember what a function has returned for classes. A walk asks this several times for each object."""

from collections.abc import Callable
from typing import Any, Generic, TypeVar, final

_T = TypeVar("_T")

@final
class PerType(Generic[_T]):
    """A function of a class that is called once for each. This keeps no class alive."""

    def __init__(self, find: Callable[[Any], _T]) -> None: ...
    def __call__(self, cls: type) -> _T: ...

def remove(known: dict[int, Any], ends: dict[int, Any], key: int, ended: object) -> None: ...
def forget_all() -> None:
    """Let each such function be called again."""

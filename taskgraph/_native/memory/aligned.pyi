from collections.abc import Callable
from typing import TypeVar

_T = TypeVar("_T")

def align_arrays(with_zeros: int) -> None: ...
def call_with_zeros(function: Callable[..., _T], *arguments: object) -> _T: ...

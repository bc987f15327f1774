"""The status of a job that has failed. It knows whether the script has looked at it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

_LOOKS = "bool", "eq", "ne", "lt", "le", "gt", "ge", "hash", "repr", "format", "int"


class FailedStatus(int):
    """An integer that notes whether it has been tested, compared or printed."""

    is_seen = False

    def __reduce__(self) -> tuple[type[int], tuple[int]]:
        return int, (int(self),)


def _noting(method: Callable[..., Any]) -> Callable[..., Any]:
    def look(self: FailedStatus, *arguments: object) -> Any:
        self.is_seen = True
        return method(self, *arguments)

    return look


for _name in _LOOKS:
    setattr(FailedStatus, f"__{_name}__", _noting(getattr(int, f"__{_name}__")))

from typing import Any, final

from numpy.typing import NDArray

@final
class Seen:
    def __init__(self, value: Any, copy: NDArray[Any] | None = None, name: str | None = None) -> None: ...

def may_have_changed(seen: list[Seen | None]) -> list[int]: ...

from collections import deque
from collections.abc import Callable
from typing import Any, TypeAlias, final

from taskgraph.core.protocol.messages import RankActions

_Event: TypeAlias = Callable[..., RankActions]

@final
class Inbox:
    release_copies: Callable[[], bool]
    is_computing: bool
    is_committing: bool

    def __init__(self, execute: Callable[[RankActions], RankActions]) -> None: ...
    @property
    def execute(self) -> Callable[[RankActions], RankActions]: ...
    @property
    def queue(self) -> deque[tuple[_Event, tuple[Any, ...]]]: ...
    def handle(self, event: _Event, *details: Any) -> None: ...
    def handle_all(self) -> None: ...
    def next(self) -> RankActions: ...

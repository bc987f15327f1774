from collections.abc import Mapping, Sequence
from typing import Any, final

from taskgraph._native.collectives.collective import Conversation
from taskgraph._native.collectives.combining import Combiner
from taskgraph.core.protocol.collective_plan import PieceRoutes
from taskgraph.core.protocol.piece_plan import Span
from taskgraph.core.tasks.pieces import Announcement, Waiting
from taskgraph.ids import CollectiveId, TaskId

@final
class LongValues:
    def __init__(self, conversation: Conversation, routes: PieceRoutes) -> None: ...
    def reduce(self, id: CollectiveId, combiner: Combiner, outline: Any, parts: Mapping[Span, Any]) -> Waiting[Any]: ...
    def spread(
        self, announcements: Sequence[Announcement], frames: Mapping[TaskId, list[Any]]
    ) -> Waiting[tuple[dict[TaskId, Any], bool]]: ...

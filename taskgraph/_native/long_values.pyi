from collections.abc import Mapping, Sequence
from typing import Any, final

from taskgraph._native.collective import Conversation
from taskgraph._native.combining import Combiner
from taskgraph.ids import CollectiveId, TaskId
from taskgraph.protocol.collective_plan import PieceRoutes
from taskgraph.protocol.piece_plan import Span
from taskgraph.tasks.pieces import Announcement, Waiting

@final
class LongValues:
    def __init__(self, conversation: Conversation, routes: PieceRoutes) -> None: ...
    def reduce(self, id: CollectiveId, combiner: Combiner, outline: Any, parts: Mapping[Span, Any]) -> Waiting[Any]: ...
    def spread(
        self, announcements: Sequence[Announcement], frames: Mapping[TaskId, list[Any]]
    ) -> Waiting[dict[TaskId, Any]]: ...

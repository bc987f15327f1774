from collections.abc import Callable
from typing import final

from taskgraph._native.channel import Port
from taskgraph._native.collective import Collective
from taskgraph._native.graph_runner import GraphRunner
from taskgraph.core.protocol.collective_plan import PieceRoutes
from taskgraph.ids import CollectiveId, TaskId

@final
class Exchange(Collective):
    def __init__(
        self,
        runner: GraphRunner,
        id: CollectiveId,
        key: int,
        due: int,
        way: Callable[[TaskId], Port | None],
        routes: PieceRoutes,
    ) -> None: ...

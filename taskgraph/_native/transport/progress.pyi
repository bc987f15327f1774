from typing import final

from taskgraph._native.transport.backlog import Backlog
from taskgraph._native.transport.read_ahead import ReadAhead
from taskgraph._native.transport.requests import Sends
from taskgraph._native.transport.streams import Streams

@final
class Progress:
    def __init__(
        self, sends: Sends, ahead: ReadAhead, streams: Streams, backlog: Backlog, is_possible: bool
    ) -> None: ...
    def close(self) -> None: ...

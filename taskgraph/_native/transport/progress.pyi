from typing import final

from taskgraph._native.transport.backlog import Backlog
from taskgraph._native.transport.requests import Receives, Sends
from taskgraph._native.transport.streams import Streams

@final
class Progress:
    def __init__(
        self, sends: Sends, receives: Receives, streams: Streams, backlog: Backlog, is_possible: bool
    ) -> None: ...
    def close(self) -> None: ...

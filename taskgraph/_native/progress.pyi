from typing import final

from taskgraph._native.requests import Receives, Sends

@final
class Progress:
    def __init__(self, sends: Sends, receives: Receives) -> None: ...
    def close(self) -> None: ...

from typing import final

from typing_extensions import disjoint_base

from taskgraph._native.channel import EpochRunner

class Aliases(tuple[int, ...]):
    __slots__ = ()

@disjoint_base
class Relay: ...

@final
class GraphRunner(EpochRunner):
    @property
    def activity(self) -> int: ...

from typing import final

from typing_extensions import disjoint_base

from taskgraph._native.channels.channel import EpochRunner, InboundChannel, Port

class Aliases(tuple[int, ...]):
    __slots__ = ()

@disjoint_base
class Relay: ...

@final
class GraphRunner(EpochRunner):
    has_delays: bool

    @property
    def activity(self) -> int: ...
    def has_end(self, inbound: InboundChannel) -> bool: ...
    def send_delayed(self, port: Port, key: int, due: int, value: object) -> None: ...

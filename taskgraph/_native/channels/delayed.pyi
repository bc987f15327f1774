from typing import Any, final

from taskgraph._native.channels.channel import InboundChannel, OutboundChannel

@final
class DelayedIn(InboundChannel):
    delays: Any

@final
class DelayedOut(OutboundChannel):
    delays: Any

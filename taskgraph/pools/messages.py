"""What the processes of a pool tell each other."""

from __future__ import annotations

import struct
from typing import Any, Literal, NamedTuple, TypeAlias

POSITION = struct.Struct(">QQ")
"""The number of a ``submit`` or a map within ``main``, and the number of a call within that map."""

CallKey: TypeAlias = bytes
"""A call's `POSITION`, followed by a 16-byte digest of everything that its result depends on."""

KEY_BYTES = POSITION.size + 16

SourceDigests: TypeAlias = dict[str, str]
"""A digest of each of the program's modules."""


class PackedCall(NamedTuple):
    """A call as it travels.

    Attributes
    ----------
    pickles
        The function, the small arguments, and each large argument. A number refers to `blobs`.
    blobs
        Large pickles and the contents of large arrays, by digest. In transit, those that the receiver has are None.
    """

    key: CallKey
    pickles: tuple[bytes | int, ...]
    blobs: dict[int, Any]


class CallOutcome(NamedTuple):
    """How a call has ended.

    Attributes
    ----------
    value
        The pickle of its result or its exception.
    text
        The traceback of the exception, or the cause of the crash.
    """

    key: CallKey
    kind: Literal["returned", "raised", "crashed"]
    value: bytes = b""
    text: str = ""
    seconds: float = 0.0


class StationReport(NamedTuple):
    """A rank's news in an epoch: the calls that it runs or has queued, those that have ended, and new modules."""

    held: list[CallKey]
    outcomes: list[CallOutcome]
    sources: SourceDigests


class Tick(NamedTuple):
    """How long the ranks wait in the next epoch, and whether a rank stops waiting once it has no more work."""

    seconds: float
    ends_when_idle: bool = False


class StationOrders(NamedTuple):
    """The dealer's answer: new calls, queued calls to give up, and how many of all submitted calls are done."""

    calls: list[PackedCall]
    recalled: list[CallKey]
    tick: Tick
    progress: tuple[int, int]

"""The first part of the state of a loop: where it is, in JSON. A resume compares these before it restores a task."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from taskgraph.core.protocol import typed_json
from taskgraph.errors import CheckpointDamaged


@dataclass(frozen=True, slots=True, kw_only=True)
class Summary:
    """Where a task of a loop program is.

    Attributes
    ----------
    step, loop
        The step that comes next, or the one after the last; and the label of its loop. None: it has begun no loop.
    has_returned
        Whether its function has returned. The values are then those at the end of its last loop.
    can_go_on
        Whether it has returned, and could go on with more steps of its last loop.
    table, parts
        The number of the part with the table, or None; and those of the parts that the table refers to.
    shared_bytes
        How much of the state is expected to be the same in all tasks.
    origin
        What the run was started from (`taskgraph.loops.resume.provenance`).
    """

    step: int | None = None
    loop: str = ""
    has_returned: bool = False
    can_go_on: bool = False
    table: int | None = None
    parts: tuple[int, ...] = ()
    shared_bytes: int = 0
    origin: Mapping[str, Any] = field(default_factory=dict)

    def encode(self) -> bytes:
        """Return the first part of the state."""
        return typed_json.dumps(self)

    @staticmethod
    def is_in(part: bytes | bytearray | memoryview) -> bool:
        """Return True if the first part of a state is a summary. In format 2 it is a pickle."""
        return bytes(part[:1]) == b"{"

    @classmethod
    def decode(cls, part: bytes | bytearray | memoryview) -> Summary:
        """Read the first part of a state. Raises CheckpointDamaged."""
        try:
            return typed_json.loads(cls, bytes(part))
        except ValueError as error:
            raise CheckpointDamaged(f"its summary cannot be read: {error}") from error

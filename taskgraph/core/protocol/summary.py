"""The summary with which each saved state of a loop's task begins.

Before a resume restores any task, it has to know how far each task had come and which program had saved it. Unpickling
the whole state for that would be slow, and would need the user's classes. So a state is a list of byte strings, its
*parts*, of which the first is this summary in JSON.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import field, replace
from typing import Any

from taskgraph.core.protocol import typed_json
from taskgraph.core.protocol.older_jobs import filled_origin
from taskgraph.data_classes import dataclass
from taskgraph.errors import CheckpointDamaged


@dataclass(frozen=True, slots=True, kw_only=True)
class Summary:
    """The position of a task in its loop, and an index of its saved state.

    Attributes
    ----------
    step, loop
        The next step (after a finished loop, the number of its steps), and the label of that loop. `step` is None if
        the task has begun no loop.
    has_returned
        Whether the task's function has returned. The saved values are then those at the end of its last loop.
    can_go_on
        Whether the function has returned, and a later run could add steps to its last loop.
    table, parts
        The index of the part that lists the variables by name, or None; and the indices of the parts with their data.
    shared_bytes
        How many bytes of the state are expected to be the same in all tasks.
    origin
        The source, command and input files that the run was started from (`taskgraph.loops.resume.provenance`).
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
        """Return the summary as the first part of a state."""
        return typed_json.dumps(self)

    @staticmethod
    def is_in(part: bytes | bytearray | memoryview) -> bool:
        """Return True if the first part of a state is a summary. In format 2 it is a pickle."""
        return bytes(part[:1]) == b"{"

    @classmethod
    def decode(cls, part: bytes | bytearray | memoryview) -> Summary:
        """Read the first part of a state. Raises CheckpointDamaged."""
        try:
            summary = typed_json.loads(cls, bytes(part))
        except ValueError as error:
            raise CheckpointDamaged(f"its summary cannot be read: {error}") from error
        return replace(summary, origin=filled_origin(summary.origin))

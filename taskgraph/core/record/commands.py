"""What a user asks of a live job, and what it answers."""

from __future__ import annotations

from typing import Literal, TypeAlias

from taskgraph.data_classes import dataclass

Verb: TypeAlias = Literal["watch", "save", "stop", "stacks"]

WATCHED_S = 20.0
"""How long the record is kept fresh after a request, in seconds."""
STOPPED_BY_USER = "'taskgraph stop' was called"


@dataclass(frozen=True, slots=True)
class Answer:
    """The answer to any command but ``"watch"``.

    Attributes
    ----------
    at
        When the job has taken the command, by its own clock.
    text
        The stacks, or why the job refuses.
    """

    at: float
    text: str = ""
    is_refused: bool = False

"""The beginning of a step of a loop program."""

from typing import Self, final

from typing_extensions import disjoint_base

from taskgraph._native.messaging.mailbox import Mailbox

@final
class Count:
    step: int
    steps: int | None
    @property
    def label(self) -> str: ...
    def __init__(self, step: int = 0, steps: int | None = 0, label: str = "") -> None: ...

@disjoint_base
class StepIterator:
    @property
    def count(self) -> Count: ...
    def __init__(self, count: Count) -> None: ...
    def __iter__(self) -> Self: ...
    def __next__(self) -> int: ...
    def ask_only(self, mailbox: Mailbox | None) -> None: ...

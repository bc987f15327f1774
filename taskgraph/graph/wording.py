"""Let the messages of `taskgraph.state` speak of tasks and epochs, instead of a loop and its steps."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from taskgraph.errors import UsageError
from taskgraph.state.finding.walk import Unkeepable
from taskgraph.state.registry.words import WORDS, Words

OF_GRAPHS = Words(
    step="epoch",
    a_step="an epoch",
    the_loop="the task",
    in_the_loop="in an epoch",
    before_the_loop="in init",
    instead="Create it within each epoch. If it has no state that changes, pass it to tg.scratch in init",
    for_open_file="open it with mode 'w' or 'a'",
    if_shared="",
    or_store="",
)


@contextmanager
def explained(failure: str) -> Iterator[None]:
    """Use the words of a graph here, and turn `Unkeepable` into a `UsageError` that begins with `failure`."""
    token = WORDS.set(OF_GRAPHS)
    try:
        yield
    except Unkeepable as error:
        raise UsageError(f"{failure}: {error}") from error
    finally:
        WORDS.reset(token)

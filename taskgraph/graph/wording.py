"""Let the messages of `taskgraph.state` speak of tasks and epochs, instead of a loop and its steps."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

from taskgraph.errors import UsageError
from taskgraph.state.finding.walk import Unkeepable
from taskgraph.state.registry.gaps import Gap
from taskgraph.state.registry.words import OF_LOOPS, WORDS, Words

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

_PHRASES = {
    re.escape(OF_LOOPS.instead): OF_GRAPHS.instead,
    re.escape(OF_LOOPS.or_store): OF_GRAPHS.or_store,
    r"\bbefore the loop": OF_GRAPHS.before_the_loop,
    r"\bin the loop": OF_GRAPHS.in_the_loop,
    r"\bthe loop": OF_GRAPHS.the_loop,
    r"\b(each|the|across) step(s?)\b": r"\1 epoch\2",
}


def for_graph(text: str) -> str:
    """Reword a message of `taskgraph.state.saving`, which always has the words of a loop."""
    for pattern, phrase in _PHRASES.items():
        text = re.sub(pattern, phrase, text)
    return text


def gap_for_graph(gap: Gap) -> Gap:
    """Reword a gap that may quote such a message."""
    return gap._replace(why=for_graph(gap.why), remedy=for_graph(gap.remedy))


@contextmanager
def explained(failure: str) -> Iterator[None]:
    """Use the words of a graph here, and turn `Unkeepable` into a `UsageError` that begins with `failure`."""
    token = WORDS.set(OF_GRAPHS)
    try:
        yield
    except Unkeepable as error:
        raise UsageError(f"{failure}: {for_graph(str(error))}") from error
    finally:
        WORDS.reset(token)

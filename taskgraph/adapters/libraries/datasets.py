"""Hugging Face's data sets: the `state_dict` of a shuffled stream lacks the examples that wait in its buffer.

Tested with 5.2.
"""

from __future__ import annotations

from typing import Any

from taskgraph.adapters import declare, require


def _has_buffer(examples: Any) -> bool:
    inner = [getattr(examples, "ex_iterable", None), *getattr(examples, "ex_iterables", ())]
    return type(examples).__name__.startswith("BufferShuffled") or any(_has_buffer(one) for one in inner if one)


def _lacks_position(stream: Any) -> str | None:
    require("datasets 5.2", stream, "_ex_iterable")
    return (
        ("the state_dict of a shuffled stream does not include its shuffle buffer")
        if _has_buffer(stream._ex_iterable)
        else None
    )


declare("datasets.iterable_dataset.IterableDataset", lacks_position=_lacks_position)

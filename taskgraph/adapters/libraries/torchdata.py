"""torchdata: the `state_dict` of a `StatefulDataLoader` is only as complete as that of its data set.

Tested with 0.11.
"""

from __future__ import annotations

from typing import Any

from taskgraph.adapters import Kind, Parts, attributes_of, declare, named, require, set_attributes
from taskgraph.adapters.loaders import lacks_position

_WITHOUT_ITERATOR = {"_iterator": None, "_initial_iter_for_state_dict": False}


class _Loader(Kind):
    """A `StatefulDataLoader`. Its last iterator is no state, unless that has persistent workers, and is refused."""

    levels = 1

    def parts(self, value: Any) -> Parts:
        return named(self.content(value))

    def content(self, value: Any) -> Any:
        require("torchdata 0.11", value, *_WITHOUT_ITERATOR)
        return attributes_of(value) | ({} if value.persistent_workers else _WITHOUT_ITERATOR)

    def fill(self, value: Any, content: Any) -> None:
        now = attributes_of(value)
        set_attributes(value, now, content | {name: now[name] for name in _WITHOUT_ITERATOR})


def _lacks_position(loader: Any) -> str | None:
    if loader.num_workers and not hasattr(loader.dataset, "state_dict"):
        return (
            "a StatefulDataLoader does not save the random numbers of its workers. Use a plain DataLoader to avoid this"
        )
    return lacks_position(loader.dataset)


declare(
    "torchdata.stateful_dataloader.StatefulDataLoader", kind=_Loader(), lacks_position=_lacks_position, steps_only=True
)

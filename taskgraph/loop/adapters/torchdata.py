"""torchdata: the `state_dict` of a `StatefulDataLoader` is only as complete as that of its data set."""

from __future__ import annotations

from typing import Any

from taskgraph.loop.state.adapter import Adapter, adapt, adapter_of


def _lacks_position(loader: Any) -> str | None:
    of_dataset = adapter_of(type(loader.dataset)).lacks_position
    return None if of_dataset is None else of_dataset(loader.dataset)


adapt("torchdata.stateful_dataloader.StatefulDataLoader", Adapter(lacks_position=_lacks_position))

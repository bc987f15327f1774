"""LightGBM: a copy of a booster lacks its training data."""

from __future__ import annotations

from taskgraph.loop.state.adapter import Adapter, adapt
from taskgraph.loop.state.attributes import attributes_of


def _refuse(value: object) -> str | None:
    if "train_set" not in attributes_of(value):
        return None
    return "a booster, whose copies cannot be trained on: use lightgbm.train(..., init_model=booster)"


adapt(lambda cls: cls.__module__ == "lightgbm.basic", Adapter(refuse=_refuse))

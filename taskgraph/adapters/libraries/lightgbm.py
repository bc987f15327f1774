"""LightGBM: a copy of a booster lacks its training data.

Tested with 4.7.
"""

from __future__ import annotations

from taskgraph.adapters import Kind, declare


def _refuse(value: object) -> str | None:
    if "train_set" not in getattr(value, "__dict__", ()):
        return None
    return "a booster, whose copies cannot be trained further: use lightgbm.train(..., init_model=booster)"


# A data set builds its bins on first use, from data that never change.
declare("lightgbm.basic.Dataset", in_graphs=Kind())
declare(lambda cls: cls.__module__ == "lightgbm.basic", refuse=_refuse)

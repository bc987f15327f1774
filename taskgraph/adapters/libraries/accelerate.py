"""Accelerate: each of its loaders has the method `state_dict`, which fails unless the loader is one of torchdata.

Tested with 1.16.
"""

from __future__ import annotations

from typing import Any

from taskgraph.adapters import declare


def _lacks_position(loader: Any) -> str | None:
    return None if loader.use_stateful_dataloader else "it has a state_dict only with use_stateful_dataloader=True"


declare("accelerate.data_loader.DataLoaderAdapter", lacks_position=_lacks_position)

"""safetensors puts its file in place by a raw system call, which the journal of output files cannot see.

Tested with 0.8.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

from taskgraph.adapters import when_steps_begin

_serialize_file = sys.modules["safetensors"].serialize_file


def _serialize_and_rename(tensors: Any, filename: str | os.PathLike[str], *arguments: Any, **keywords: Any) -> None:
    beside = Path(f"{os.fspath(filename)}.{os.getpid()}.tmp")
    beside.touch()
    try:
        _serialize_file(tensors, beside, *arguments, **keywords)
        beside.replace(filename)
    finally:
        beside.unlink(missing_ok=True)


def _replace() -> None:
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] == "safetensors" and vars(module).get("serialize_file") is _serialize_file:
            vars(module)["serialize_file"] = _serialize_and_rename


when_steps_begin(_replace)

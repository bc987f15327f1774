"""h5py: `taskgraph.run` refuses an open file. With `taskgraph.steps` each boundary flushes it."""

from __future__ import annotations

import os
from functools import partial
from typing import Any

from taskgraph.loop.state.adapter import USE_STEPS, Adapter, OpenFile, adapt, adapt_for_steps, libraries
from taskgraph.loop.state.kinds import HANDLE
from taskgraph.loop.state.origin import imported

_OPEN = "an open HDF5 file, or a part of one: open the file within each step"


def _why_not(value: Any) -> str:
    return f"{_OPEN}. {USE_STEPS}" if value and value.file.driver == "mpio" else _OPEN


def _is_open_file(cls: type) -> bool:
    return cls.__module__ in ("h5py._hl.files", "h5py._hl.group", "h5py._hl.dataset")


def _writable() -> list[tuple[str, Any]]:
    """Return the name and the id of each file that is open for writing, in the same order on all ranks."""
    h5f = imported("h5py.h5f")
    ids = [one for one in h5f.get_obj_ids(types=h5f.OBJ_FILE) if one.get_intent() & h5f.ACC_RDWR]
    return sorted({os.fsdecode(one.name): one for one in ids}.items())


def _flush(path: str) -> None:
    """Flush a file, given its name: an id that we held would keep it open."""
    for _, one in filter(lambda file: file[0] == path, _writable()):
        imported("h5py.h5f").flush(one)


adapt(_is_open_file, Adapter(refuse=_why_not))
adapt_for_steps(_is_open_file, HANDLE)
libraries.open_files.append(lambda: [OpenFile(path, partial(_flush, path)) for path, _ in _writable()])
libraries.of_process.add("h5py")
libraries.with_own_communicators.append("set_fapl_mpio")

"""h5py: a restarted function does not empty the files that it has created."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from taskgraph.loop.run.sandbox.kept_files import is_kept
from taskgraph.loop.run.sandbox.undone_files import look_at
from taskgraph.loop.state import patches
from taskgraph.loop.state.origin import imported
from taskgraph.loop.state.patches import When


def _creating(create: Callable[..., Any]) -> Callable[..., Any]:
    def creates(path: bytes, flags: int, **properties: Any) -> Any:
        if is_kept(path):  # create one in memory instead
            properties["fapl"].set_fapl_core(backing_store=False)
            flags = imported("h5py.h5f.ACC_TRUNC")
        return create(path, flags, **properties)

    return creates


def _opening(open_: Callable[..., Any]) -> Callable[..., Any]:
    def opens(path: Any, flags: int | None = None, *arguments: Any, **keywords: Any) -> Any:
        flags = imported("h5py.h5f.ACC_RDWR") if flags is None else flags
        look_at(path, changes=flags != imported("h5py.h5f.ACC_RDONLY"))
        return open_(path, flags, *arguments, **keywords)

    return opens


patches.add(When.RESTART, "h5py.h5f.create", _creating)
patches.add(When.FAILURE, "h5py.h5f.open", _opening)

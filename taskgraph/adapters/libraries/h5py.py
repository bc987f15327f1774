"""h5py: under `taskgraph.steps` a boundary flushes each open file, and a resume reopens it.

A job is told which files are read or written, and which objects are arrays on disk.

Tested with 3.16.
"""

from __future__ import annotations

import ctypes
import os
from contextlib import suppress
from typing import Any

from taskgraph.adapters import (
    OpenFile,
    announce_files,
    arrays,
    before_calls,
    declare,
    imported,
    instances_of,
    note_write,
    register_files,
)


def _is_open_file(cls: type) -> bool:
    return cls.__module__ in ("h5py._hl.files", "h5py._hl.group", "h5py._hl.dataset")


def _writable() -> list[Any]:
    """Return the ids of the files that are open for writing. The program may hold only a part of one."""
    h5f, h5i = imported("h5py.h5f"), imported("h5py.h5i")
    parts = h5f.get_obj_ids(types=h5f.OBJ_DATASET | h5f.OBJ_GROUP)
    files = {one.id: one for one in (*h5f.get_obj_ids(types=h5f.OBJ_FILE), *map(h5i.get_file_id, parts))}
    return [one for one in files.values() if one.get_intent() & h5f.ACC_RDWR]


class _File:
    """An open file, known by its name: an id that we held would keep it open."""

    def __init__(self, name: bytes) -> None:
        self._name = name
        self._objects: list[tuple[Any, bytes | None]] = []  # with their paths in the file; None: the file itself
        self._access: Any = None
        self._is_swmr = False

    def _ids(self) -> list[Any]:
        return [one for one in _writable() if one.name == self._name]

    def flush(self) -> None:
        for one in self._ids()[:1]:
            imported("h5py.h5f").flush(one)

    def close(self) -> None:
        h5py, ids = imported("h5py"), self._ids()
        if not ids:
            return
        classes = h5py.HLObject, h5py.AttributeManager, getattr(imported("h5py._hl.dims"), "DimensionManager", _File)
        for one in (one for cls in classes for one in instances_of(cls) if getattr(one, "_id", None)):
            if h5py.h5f.get_name(one._id) == self._name:
                self._objects.append(
                    (one, None if isinstance(one._id, h5py.h5f.FileID) else h5py.h5i.get_name(one._id))
                )
        self._access, self._is_swmr = ids[0].get_access_plist(), bool(ids[0].get_intent() & h5py.h5f.ACC_SWMR_WRITE)
        for one in filter(None, ids):
            h5py.File(one).close()

    def reopen(self, path: str, _: object) -> None:
        """Give the objects of the program ids in the file as it is now."""
        h5py, objects, self._objects = imported("h5py"), self._objects, []
        if not objects or not os.path.exists(path):
            return
        _clear_status_flags(self._access)
        file = h5py.h5f.open(os.fsencode(path), h5py.h5f.ACC_RDWR, self._access)
        if self._is_swmr:
            file.start_swmr_write()
        for one, name in objects:
            with suppress(KeyError):  # the loop had removed it
                one._id = file if name is None else h5py.h5o.open(file, name)
            vars(one).get("_cache_props", {}).clear()
        self._access = None


def _clear_status_flags(access: Any) -> None:
    """Do what h5clear does. At the boundary the file was open, and the newest format has a flag that says so."""
    with suppress(OSError, AttributeError):
        library = ctypes.CDLL(imported("h5py.defs").__file__)
        library.H5Pset(ctypes.c_int64(access.id), b"clear_status_flags", ctypes.byref(ctypes.c_int(1)))


def _open_files() -> list[OpenFile]:
    """Return the files in the same order on all ranks."""
    files = {os.fsdecode(name): _File(name) for name in sorted({one.name for one in _writable()})}
    on_disk = {path: one for path, one in files.items() if os.path.isfile(path)}
    return [OpenFile(path, one.flush, close=one.close, reopen=one.reopen) for path, one in on_disk.items()]


def _is_on_disk(value: Any) -> bool:
    return _is_open_file(type(value)) and bool(value) and value.file.mode != "r" and value.file.driver != "core"


def _place_of(dataset: Any) -> tuple[str, str] | None:
    return (dataset.file.filename, dataset.name) if _is_on_disk(dataset) else None


def _resizes(dataset: Any, size: Any, axis: int | None = None) -> None:
    with suppress(TypeError, IndexError):  # h5py says what is wrong
        arrays.note_resize(_place_of(dataset), dataset.shape if axis is None else dataset.shape[axis], size)


def _writes(part: Any, *_: Any, **__: Any) -> None:
    if _is_on_disk(part):
        note_write(name := part.file.filename, _File(os.fsencode(name)).flush)


_FLAGS = {"r": os.O_RDONLY, "w": os.O_RDWR | os.O_TRUNC, "x": os.O_RDWR | os.O_EXCL, "w-": os.O_RDWR | os.O_EXCL}

announce_files("h5py._hl.files.make_fid", lambda name, mode, *_, **__: [(name, _FLAGS.get(mode, os.O_RDWR))])
arrays.register_arrays(on_disk=_is_on_disk)
declare(_is_open_file, handle=True)
declare("h5py.AttributeManager", handle=True)
register_files(_open_files)
arrays.watch_items("h5py.Dataset", _place_of, lambda dataset: not getattr(dataset, "_readonly", False), _writes)
before_calls("h5py.Group.create_dataset", _writes)
before_calls("h5py.Dataset.resize", _resizes)

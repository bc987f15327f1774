"""Keep a compressed file of the standard library that stays open across the steps of `taskgraph.steps`."""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from taskgraph.adapters import OpenFile, instances_of, register_files
from taskgraph.state.saving.register import scratch

_Finish = Callable[[Any, str], object]
_kept: dict[type, tuple[_Finish, tuple[str, ...]]] = {}


def keep_compressed(cls: type, finish: _Finish, counters: tuple[str, ...]) -> None:
    """Let the files of a class that are open for writing go on after a resume.

    Parameters
    ----------
    finish
        Given a file and its path, writes all data so far, so that what follows does not refer to it.
    counters
        The attributes that are left of its state then.
    """
    if not _kept:
        register_files(_open_files)
    _kept[cls] = finish, counters


def _open_files() -> Iterator[OpenFile]:
    kept = dict(_kept)
    files = instances_of(*kept)  # one search for all classes, since it visits every object of the process
    for cls, (finish, counters) in kept.items():
        for file in (one for one in files if cls in type(one).__mro__):
            with suppress(AttributeError, OSError, ValueError):  # it is closed, or in memory
                if file.writable() and os.path.isfile(path := os.readlink(f"/proc/self/fd/{file.fileno()}")):
                    held = weakref.ref(scratch(file))
                    flush, go_on = partial(_flush, held, path, finish, counters), partial(_go_on, held, counters)
                    yield OpenFile(path, flush, reopen=go_on)


def _flush(held: weakref.ref[Any], path: str, finish: _Finish, counters: tuple[str, ...]) -> list[object] | None:
    if (file := held()) is None or file.closed:
        return None
    finish(file, path)
    return [getattr(file, name) for name in counters]


def _go_on(held: weakref.ref[Any], counters: tuple[str, ...], path: str, state: list[object] | None) -> None:
    if (file := held()) is not None and state is not None:
        vars(file).update(zip(counters, state, strict=True))


def begin_stream(file: Any, compressor: Callable[[], object]) -> None:
    """End the stream of a file of `bz2` or `lzma` if it has data, and begin another. Readers join them."""
    if file._pos != vars(file).get("_stream_began_at", 0):
        file._fp.write(file._compressor.flush())
        file._compressor = compressor()
    file._stream_began_at = file._pos
    file._fp.flush()

"""Keep the garbage collector from running."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager

_NEVER = 1 << 30


@contextmanager
def without_collections() -> Iterator[None]:
    """Start no collection in this context. With PyTorch loaded, a full one takes longer than a walk through a model."""
    if not gc.isenabled():  # perhaps by another thread, which enables it again
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


@contextmanager
def while_importing() -> Iterator[None]:
    """Spare the collector the objects of the modules that are imported in this context. Nearly all live for ever."""
    with without_collections():
        yield
        if not gc.get_freeze_count():  # else the program has frozen objects, and they have to stay so
            # This moves all objects to the oldest generation at once. Two collections would take them there one by one.
            gc.freeze()
            gc.unfreeze()


@contextmanager
def without_full_collections() -> Iterator[None]:
    """Collect only young objects in this context. While the heap grows, each further quarter would cost a full one."""
    before = gc.get_threshold()
    gc.set_threshold(*before[:2], _NEVER)
    try:
        yield
    finally:
        if gc.get_threshold()[2] == _NEVER:  # else the program has made its own choice
            gc.set_threshold(*gc.get_threshold()[:2], before[2])

"""Keep the garbage collector from running."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager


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

"""Allocate and release the memory pages of a slot.

The kernel has to clear and map each page. With small pages, that takes as long as copying the data seven times, and
with huge pages as long as copying it twice.
"""

from __future__ import annotations

import functools
import mmap
import os
import threading
from collections.abc import Callable
from pathlib import Path

from taskgraph._native.memory.mapped_file import HUGE_PAGE, MappedFile

_MADV_POPULATE_WRITE = 23
_MADV_COLLAPSE = 25
_PIECE = 16 << 20
"""The number of bytes that are mapped at a time. Larger chunks would block other threads that allocate a large array.
Smaller ones would make this thread wait for the GIL more often."""


def whole_pages(size: int) -> int:
    """Round a number of bytes up to the pages of this machine. They have 64 KiB on many ARM servers."""
    return -(-size // mmap.PAGESIZE) * mmap.PAGESIZE


def populate(mapped: MappedFile, start: int, size: int) -> None:
    """Map the pages of a range of the file in advance. Before Linux 5.14, each is mapped when it is first written."""
    first = start // mmap.PAGESIZE * mmap.PAGESIZE
    mapped.advise(_MADV_POPULATE_WRITE, first, start + size - first)


def remove(mapped: MappedFile, start: int, size: int) -> None:
    """Release the pages that lie wholly within a range. If the filesystem cannot do this, they stay allocated."""
    # The kernel would round the size up, and so zero the start of the neighboring slot.
    first, end = whole_pages(start), (start + size) // mmap.PAGESIZE * mmap.PAGESIZE
    if first < end:
        mapped.advise(mmap.MADV_REMOVE, first, end - first)


def provide(descriptor: int, mapped: MappedFile, start: int, size: int, cancel: threading.Event | None = None) -> None:
    """Allocate and map whole pages of a file. If they do not all fit, release them and raise OSError."""
    at, may_be_huge = start, has_huge_pages()
    while at < start + size and not (cancel and cancel.is_set()):
        end = min((at // _PIECE + 1) * _PIECE, start + size)
        may_be_huge = may_be_huge and _make_huge(mapped, at, end)
        try:
            os.posix_fallocate(descriptor, at, end - at)  # fail here, and not with SIGBUS later
        except OSError:
            remove(mapped, start, end - start)
            raise
        populate(mapped, at, end - at)
        at = end


@functools.cache
def has_huge_pages(settings: Path = Path("/sys/kernel/mm/transparent_hugepage")) -> bool:
    """Return whether this host has huge pages of the usual size, and its administrator has not turned them off."""
    try:
        size, mode = ((settings / name).read_text(encoding="ascii") for name in ("hpage_pmd_size", "enabled"))
    except OSError:
        return False
    return int(size) == HUGE_PAGE and "[never]" not in mode


def _make_huge(mapped: MappedFile, start: int, end: int) -> bool:
    """Back a range with huge pages where they fit. Return False if the kernel has none, or is older than 6.1."""
    pages = range(-(-start // HUGE_PAGE) * HUGE_PAGE, end // HUGE_PAGE * HUGE_PAGE, HUGE_PAGE)
    # The kernel creates a huge page only where at least one small page exists.
    if not all(mapped.advise(_MADV_POPULATE_WRITE, page, mmap.PAGESIZE) for page in pages):
        return False
    return not pages or mapped.advise(_MADV_COLLAPSE, pages.start, len(pages) * HUGE_PAGE)


def in_background(function: Callable[[], object]) -> threading.Thread:
    """Call a function in a thread that does not keep the process from ending."""
    thread = threading.Thread(target=function, name="taskgraph-slots", daemon=True)
    thread.start()
    return thread


class Warming:
    """Allocates and maps a range of a file in a thread, while the program computes.

    Parameters
    ----------
    descriptor
        The open file. It is closed afterwards.
    """

    def __init__(self, descriptor: int, mapped: MappedFile, start: int, size: int) -> None:
        self._error: OSError | None = None
        self._cancel = threading.Event()
        self._thread = in_background(lambda: self._run(descriptor, mapped, start, size))

    def _run(self, descriptor: int, mapped: MappedFile, start: int, size: int) -> None:
        try:
            provide(descriptor, mapped, start, size, self._cancel)
        except OSError as error:
            self._error = error
        finally:
            os.close(descriptor)

    @property
    def is_done(self) -> bool:
        """Whether `wait` returns at once."""
        return not self._thread.is_alive()

    def wait(self) -> None:
        """Wait until all pages are there. Raises OSError if there is no room for them."""
        self._thread.join()
        if self._error is not None:
            raise self._error

    def cancel(self) -> None:
        """Stop, and wait until the thread no longer touches the range."""
        self._cancel.set()
        self._thread.join()

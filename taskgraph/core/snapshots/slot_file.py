"""The memory of slots: one file for each process that writes snapshots.

A file never shrinks, so any process that has mapped it may read it at any time. Once it has outgrown a mapping, it is
mapped again as a whole, and the earlier mapping remains as long as a slot refers to it. The file is sparse, and doubles
in size each time it grows. So a process has few mappings, however many tasks there are.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import mmap
import os
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

from taskgraph import spelling, thresholds, trace
from taskgraph._native.memory.mapped_file import MappedFile
from taskgraph.core.snapshots.pages import Warming, in_background, populate, provide, remove
from taskgraph.data_classes import NamedTuple, dataclass
from taskgraph.errors import UsageError
from taskgraph.ids import Epoch, Generation, TaskId

if TYPE_CHECKING:  # a keeper opens slots and has no arrays, so NumPy is imported only where it is used
    import numpy as np
    from numpy.typing import NDArray


Part: TypeAlias = "NDArray[Any] | bytes | bytearray | memoryview"

_PAGE = mmap.PAGESIZE
_STEP = 64 << 10
_FIRST_SIZE = 1 << 20


@dataclass(frozen=True, slots=True)
class Form:
    """The layout of a task's protected state: arrays of fixed sizes, followed by byte strings of any size.

    An *open* form may have further byte strings, whose number can change from one snapshot to the next.
    """

    sizes: tuple[int, ...]
    """Bytes of each array."""
    variable: int
    """Number of byte strings."""
    digest: int
    """Digest of names, dtypes, shapes and orders. A snapshot can be restored only into state with the same digest."""
    is_open: bool = False

    @classmethod
    def of(cls, state: Mapping[str, Any], *, is_open: bool = False) -> Form:
        """Return the form of protected state. Every value that is not an array counts as a byte string."""
        import numpy as np

        arrays = {name: value for name, value in state.items() if isinstance(value, np.ndarray)}
        shapes = tuple([(name, array.dtype, array.shape, array.flags.c_contiguous) for name, array in arrays.items()])
        others = tuple([name for name in state if name not in arrays])
        return cls(tuple([array.nbytes for array in arrays.values()]), len(others), _digest(shapes, others), is_open)

    @classmethod
    def opaque(cls, digest: int) -> Form:
        """Return the form of a task that this process has not built, and whose digest it knows only from a copy."""
        return cls((), 0, digest, is_open=True)

    def accepts(self, lengths: Sequence[int]) -> bool:
        """Return True if parts of these lengths can be a snapshot of this form."""
        more = len(lengths) - len(self.sizes) - self.variable
        return (more == 0 or (self.is_open and more > 0)) and tuple(lengths[: len(self.sizes)]) == self.sizes


@lru_cache(64)  # most tasks of a job have the same form
def _digest(shapes: tuple[tuple[str, np.dtype[Any], tuple[int, ...], bool], ...], others: tuple[str, ...]) -> int:
    from numpy.lib.format import dtype_to_descr

    described = [(name, dtype_to_descr(dtype), *rest) for name, dtype, *rest in shapes]
    text = repr((described, list(others))).encode()
    return int.from_bytes(hashlib.blake2b(text, digest_size=8).digest(), "little")


class SlotMemory(NamedTuple):
    """The memory of one slot."""

    file: int
    """The number of the file."""
    start: int
    size: int
    """The size in bytes, or 0 if the slot has no memory."""


class StoredSnapshot(NamedTuple):
    """A complete snapshot and its location, as recorded in the slot table."""

    task: TaskId
    boundary: Epoch
    generation: Generation
    """The generation that wrote it, here or on another host."""
    note: int
    """64 bits that the writer stores with the snapshot, and that are copied with it."""
    form: int
    checksum: int
    slot: int
    cycle: int
    """A counter that distinguishes this content from everything else that the slot has held."""
    file: int
    start: int
    size: int
    parts: int
    block: int
    sizes: int
    """Checksum of the sizes of the parts."""


class SlotFiles:
    """Maps the slot files of a directory, and allocates memory in the one file that this object owns.

    Only one thread at a time may call `allocate`, `set_aside` and `release`.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._mapped: dict[int, MappedFile] = {}
        self._own = -1
        self._end = self._allocated = self._size = 0
        self._free: dict[int, list[SlotMemory]] = {}

    def map(self, memory: SlotMemory) -> MappedFile:
        """Return a mapped file that contains this memory.

        Raises
        ------
        OSError
            The file does not exist.
        ValueError
            The file is too short.
        """
        end = memory.start + memory.size
        mapped = self._mapped.get(memory.file)
        if mapped is None or len(mapped) < end:
            with _opened(self._path(memory.file)) as descriptor:
                mapped = MappedFile(descriptor)
            if len(mapped) < end:
                raise ValueError(f"{self._path(memory.file)} has {len(mapped)} bytes, not {end}")
            self._mapped[memory.file] = mapped
        return mapped

    def map_pages(self, memory: SlotMemory) -> None:
        """Map all pages of some memory now, which is faster than faulting them in one by one."""
        if memory.size >= thresholds.PAGED_SLOT_BYTES:
            populate(self.map(memory), memory.start, memory.size)

    def warm(self, memory: SlotMemory) -> Warming:
        """Start allocating and mapping the pages of some memory in a thread."""
        mapped = self.map(memory)
        return Warming(_open(self._path(memory.file)), mapped, memory.start, memory.size)

    def set_aside(self, size: int) -> SlotMemory:
        """Return unused memory whose pages are left for `warm` to allocate. `size` must be a number of whole pages."""
        if self._own < 0:
            self._own = self._create()
        start = self._allocated
        self._end = self._allocated = start + size
        with _opened(self._path(self._own)) as descriptor:
            self._lengthen(descriptor, self._end)
        return SlotMemory(self._own, start, size)

    def allocate(self, size: int) -> SlotMemory:
        """Return unused memory whose pages are allocated.

        Parameters
        ----------
        size
            In bytes, a multiple of 64.

        Raises
        ------
        UsageError
            There is not enough space.
        """
        released = self._free.get(size)
        if released:
            return released.pop()
        if self._own < 0:
            self._own = self._create()
        start, end = self._end, self._end + size
        if end > self._allocated:
            self._extend(end)
        self._end = end
        return SlotMemory(self._own, start, size)

    def _extend(self, end: int) -> None:
        """Allocate our own file up to `end`, so that a lack of space is an error now instead of a SIGBUS later."""
        end = -(-end // _STEP) * _STEP
        added = SlotMemory(self._own, self._allocated, end - self._allocated)
        with _opened(self._path(self._own)) as descriptor:
            try:
                self._lengthen(descriptor, end)
                if added.size < thresholds.HUGE_SLOT_BYTES:
                    os.posix_fallocate(descriptor, added.start, added.size)
                else:
                    trace.took("huge slot")
                    provide(descriptor, self.map(added), added.start, added.size)
            except OSError as error:
                raise no_room(self._directory, added.size, str(error.strerror)) from error
        self._allocated = end

    def _lengthen(self, descriptor: int, end: int) -> None:
        if end > self._size:
            size = max(2 * end, _FIRST_SIZE)
            os.ftruncate(descriptor, size)
            self._size = size

    def release(self, memory: SlotMemory, views: Sequence[NDArray[Any]] = ()) -> None:
        """Take back memory that no slot refers to any more.

        Parameters
        ----------
        views
            Arrays in that memory to which MPI may still write. The transport keeps them alive until it has finished.
            Only then may another slot get the memory. Any pages that MPI has touched in the meantime are released then
            too.
        """
        first = -(-memory.start // _PAGE) * _PAGE
        pages = (memory.start + memory.size) // _PAGE * _PAGE - first
        if views:
            _after_the_last(views, partial(self.release, memory))
        if pages >= thresholds.HUGE_SLOT_BYTES:  # this range is never reused, so its pages can go at any time
            in_background(partial(remove, self.map(memory), first, pages))
        elif pages >= thresholds.PAGED_SLOT_BYTES:
            remove(self.map(memory), first, pages)
        elif not views:
            self._free.setdefault(memory.size, []).append(memory)

    def _create(self) -> int:
        """Make a file for this process. Return its number."""
        for number in itertools.count():
            with contextlib.suppress(FileExistsError), _opened(self._path(number), os.O_CREAT | os.O_EXCL):
                return number
        raise AssertionError

    def _path(self, number: int) -> str:
        return f"{self._directory}/slots-{number}"


def _after_the_last(arrays: Sequence[NDArray[Any]], call: Callable[[], None]) -> None:
    """Call a function once all the given arrays have been garbage collected."""
    token = partial(call)  # an object that only the finalizers of the arrays refer to
    weakref.finalize(token, call).atexit = False
    for array in arrays:
        weakref.finalize(array, id, token).atexit = False


def _open(path: str, flags: int = 0) -> int:
    return os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW | flags, 0o600)


@contextlib.contextmanager
def _opened(path: str, flags: int = 0) -> Iterator[int]:
    descriptor = _open(path, flags)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def free_bytes(directory: Path) -> int:
    """Return the free space, in bytes, of the filesystem with the slots of a host."""
    space = os.statvfs(directory)
    return space.f_bavail * space.f_frsize


def no_room(directory: Path, nbytes: int, why: str) -> UsageError:
    """Return the error for a lack of space, where `nbytes` more bytes of slots were needed."""
    return UsageError(
        f"no room for a snapshot of protected state: {spelling.size(nbytes)} more are needed ({why}), but {directory} "
        f"has only {spelling.size(free_bytes(directory))} left. Enlarge it (mount -o remount,size=, docker "
        "--shm-size=), protect less state, or run fewer ranks on this host"
    )

"""A whole file in memory, at an address at which the kernel can map it with huge pages. `mmap.mmap` takes any."""

cimport cython
from cpython.buffer cimport PyBuffer_FillInfo
from cpython.exc cimport PyErr_SetFromErrno
from libc.stdint cimport uintptr_t
from posix.mman cimport MAP_ANONYMOUS, MAP_FAILED, MAP_FIXED, MAP_PRIVATE, MAP_SHARED, PROT_NONE, PROT_READ, PROT_WRITE
from posix.mman cimport madvise, mmap, munmap

import os

cdef enum:
    HUGE = 2 << 20

HUGE_PAGE = HUGE


@cython.final
cdef class MappedFile:
    """Shared, writable memory with the buffer protocol. It is unmapped when nothing refers to it.

    Parameters
    ----------
    descriptor
        The open file. It may be closed afterwards.

    Raises
    ------
    OSError
        The file is empty, or cannot be mapped.
    """

    cdef void* reserved
    cdef char* origin
    cdef Py_ssize_t size

    def __cinit__(self, int descriptor):
        cdef void* reserved
        self.size = os.fstat(descriptor).st_size
        reserved = mmap(NULL, self.size + HUGE, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0)
        if reserved == MAP_FAILED:
            PyErr_SetFromErrno(OSError)
        self.reserved = reserved
        self.origin = <char*>((<uintptr_t>reserved + HUGE - 1) // HUGE * HUGE)
        if mmap(self.origin, self.size, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED, descriptor, 0) == MAP_FAILED:
            PyErr_SetFromErrno(OSError)

    def __dealloc__(self):
        if self.reserved != NULL:
            with nogil:
                munmap(self.reserved, self.size + HUGE)

    def __len__(self):
        return self.size

    def __getbuffer__(self, Py_buffer* view, int flags):
        PyBuffer_FillInfo(view, self, self.origin, self.size, False, flags)

    def advise(self, int advice, Py_ssize_t start, Py_ssize_t size):
        """Call `madvise` for a range that begins at a page, without the GIL. Return whether the kernel has done it."""
        cdef int status
        if start < 0 or size < 0 or size > self.size - start:
            raise ValueError(f"{size} bytes at {start} of {self.size}")
        with nogil:
            status = madvise(self.origin + start, size, advice)
        return status == 0

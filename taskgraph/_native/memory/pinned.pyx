"""Buffers that are pinned while they are used without the GIL."""

cimport cython
from cpython.buffer cimport PyBUF_SIMPLE, PyBUF_WRITABLE, PyBuffer_Release, PyObject_GetBuffer
from libc.stdint cimport uint64_t
from libc.stdlib cimport calloc, free

import sys

# A keeper has no arrays, and NumPy would be a quarter of its start. `cimport numpy` would import it.
cdef extern from "numpy/arrayobject.h":
    ctypedef struct PyArrayObject:
        pass
    int _import_array() except -1
    bint PyArray_Check(object)
    bint PyArray_IS_C_CONTIGUOUS(PyArrayObject*)
    bint PyArray_IS_F_CONTIGUOUS(PyArrayObject*)
    bint PyArray_ISWRITEABLE(PyArrayObject*)
    void* PyArray_DATA(PyArrayObject*)
    Py_ssize_t PyArray_NBYTES(PyArrayObject*)

cdef bint has_numpy = False


cdef inline bint is_array(object thing) except -1:
    global has_numpy
    if not has_numpy:
        if "numpy" not in sys.modules:
            return False
        _import_array()
        has_numpy = True
    return PyArray_Check(thing)


@cython.final
cdef class PinnedBuffers:
    """Pins the memory of contiguous arrays and of bytes-like objects as long as this object lives.

    Raises
    ------
    ValueError
        An array is not contiguous, or `writable` is true and it is not writable.
    """

    def __cinit__(self, things, bint writable=False):
        cdef Py_ssize_t i
        self.things = list(things)
        self.count = len(self.things)
        self.buffers = <Buffer*>calloc(self.count + 1, sizeof(Buffer))
        self.views = <Py_buffer*>calloc(self.count + 1, sizeof(Py_buffer))
        if self.buffers == NULL or self.views == NULL:
            raise MemoryError
        for i in range(self.count):
            self.pin(i, self.things[i], writable)

    cdef int pin(self, Py_ssize_t i, object thing, bint writable) except -1:
        cdef Py_buffer* view = &self.views[self.num_views]
        cdef PyArrayObject* array
        if is_array(thing):                     # arrays of dates, for example, do not support the buffer protocol
            array = <PyArrayObject*>thing
            if not (PyArray_IS_C_CONTIGUOUS(array) or PyArray_IS_F_CONTIGUOUS(array)) or (
                writable and not PyArray_ISWRITEABLE(array)
            ):
                raise ValueError(f"an array of shape {thing.shape} that is not contiguous{' and writable' * writable}")
            self.buffers[i].origin = <char*>PyArray_DATA(array)
            self.buffers[i].nbytes = PyArray_NBYTES(array)
            return 0
        PyObject_GetBuffer(thing, view, PyBUF_WRITABLE if writable else PyBUF_SIMPLE)
        self.num_views += 1
        self.buffers[i].origin = <char*>view.buf
        self.buffers[i].nbytes = view.len
        return 0

    cdef bint is_still(self) noexcept:
        """Return True if no array has been resized or moved since it was pinned. Pinning does not prevent that."""
        cdef Py_ssize_t i
        cdef PyArrayObject* array
        for i in range(self.count):
            thing = self.things[i]
            if has_numpy and PyArray_Check(thing):
                array = <PyArrayObject*>thing
                if <char*>PyArray_DATA(array) != self.buffers[i].origin or \
                        <uint64_t>PyArray_NBYTES(array) != self.buffers[i].nbytes:
                    return False
        return True

    def __dealloc__(self):
        cdef Py_ssize_t i
        for i in range(self.num_views):
            PyBuffer_Release(&self.views[i])
        free(self.views)
        free(self.buffers)

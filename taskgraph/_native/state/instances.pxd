from cpython.object cimport PyObject

cdef enum:
    MOST_INLINE = 32


cdef struct Inline:
    PyObject* names[MOST_INLINE]
    PyObject* values[MOST_INLINE]


cdef int read_inline(PyObject* value, Inline* into) noexcept
cdef dict own_attributes(object value)

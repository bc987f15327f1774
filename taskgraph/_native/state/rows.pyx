"""Find the stretches of a list whose items are alike, and pack their numbers.

Items are *alike* if they are numbers, tuples of numbers, or dictionaries of numbers with the very same keys, and if
each column has only floats or only integers of 64 bits. Such a stretch is a table, which is far quicker to copy than to
pickle or to print. NaN ends a stretch, because containers find it only by its identity.
`taskgraph.core.checkpoints.values.unpacked_rows` makes the items again.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.dict cimport PyDict_Next
from cpython.list cimport PyList_GET_ITEM
from cpython.object cimport PyObject
from cpython.tuple cimport PyTuple_GET_ITEM
from libc.stdint cimport int64_t
from libc.string cimport memcmp, memcpy

from taskgraph._native.state.instances cimport Inline, read_inline
from taskgraph._native.state.references cimport has_weak_references

cdef extern from "Python.h":
    Py_ssize_t Py_REFCNT(PyObject*)
    bint PyFloat_CheckExact(PyObject*)
    bint PyLong_CheckExact(PyObject*)
    bint PyDict_CheckExact(PyObject*)
    bint PyTuple_CheckExact(PyObject*)
    double PyFloat_AS_DOUBLE(PyObject*)
    long long PyLong_AsLongLongAndOverflow(PyObject*, int*)
    Py_ssize_t PyDict_GET_SIZE(PyObject*)
    Py_ssize_t PyTuple_GET_SIZE(PyObject*)

cdef enum:
    SHORTEST = 32       # of a stretch
    WIDEST = 64         # of an item


cdef inline bint packs_number(PyObject* number, char code, char* to) noexcept:
    cdef int overflow = 0
    cdef double real
    cdef int64_t integer
    if code == ord("d"):
        if not PyFloat_CheckExact(number):
            return False
        real = PyFloat_AS_DOUBLE(number)
        memcpy(to, &real, 8)
        return real == real
    if not PyLong_CheckExact(number):
        return False
    integer = PyLong_AsLongLongAndOverflow(number, &overflow)
    memcpy(to, &integer, 8)
    return not overflow


cdef struct Shape:
    Py_ssize_t width
    bint is_dict, is_tuple
    PyObject* keys[WIDEST]
    char codes[WIDEST]      # those of `struct`


cdef bint takes_shape(PyObject* item, Shape* shape) except -1:
    """Describe an item by its keys and its floats. Return False if it cannot begin a stretch."""
    cdef Py_ssize_t at, place = 0
    cdef PyObject* value = item
    shape.is_dict, shape.is_tuple = PyDict_CheckExact(item), PyTuple_CheckExact(item)
    shape.width = PyDict_GET_SIZE(item) if shape.is_dict else PyTuple_GET_SIZE(item) if shape.is_tuple else 1
    if not 0 < shape.width <= WIDEST:
        return False
    for at in range(shape.width):
        if shape.is_dict:
            PyDict_Next(<object>item, &place, &shape.keys[at], &value)
            if type(<object>shape.keys[at]) is not str:
                return False
        elif shape.is_tuple:
            value = PyTuple_GET_ITEM(<object>item, at)
        if not (PyFloat_CheckExact(value) or PyLong_CheckExact(value)):
            return False
        shape.codes[at] = ord("d") if PyFloat_CheckExact(value) else ord("q")
    return True


cdef inline bint packs(PyObject* item, const Shape* shape, char* to) noexcept:
    """Write the numbers of an item. Return False if it has another shape."""
    cdef Py_ssize_t at, place = 0
    cdef PyObject* key
    cdef PyObject* value
    if shape.is_dict:
        if not PyDict_CheckExact(item) or PyDict_GET_SIZE(item) != shape.width:
            return False
        for at in range(shape.width):
            PyDict_Next(<object>item, &place, &key, &value)
            if key != shape.keys[at] or not packs_number(value, shape.codes[at], to + 8 * at):
                return False
        return True
    if shape.is_tuple:
        if not PyTuple_CheckExact(item) or PyTuple_GET_SIZE(item) != shape.width:
            return False
        for at in range(shape.width):
            if not packs_number(PyTuple_GET_ITEM(<object>item, at), shape.codes[at], to + 8 * at):
                return False
        return True
    return packs_number(item, shape.codes[0], to)


cdef inline bint is_alone(PyObject* item, Py_ssize_t references, set excluded) except -1:
    if excluded:
        return <size_t>item not in excluded
    return not (references and PyDict_CheckExact(item) and Py_REFCNT(item) > references)


def stretches(list items, Py_ssize_t references=0, set excluded=None):
    """Return the start, the end, the keys, the codes and the packed numbers of each long stretch.

    The keys are a tuple of them for dictionaries, an empty tuple for tuples, and None for bare numbers. The codes are
    those of `struct`, for one item.

    Parameters
    ----------
    references
        If not 0, leave out the dictionaries with more references, to which something else than the list leads.
    excluded
        Or leave out the items with these ids.
    """
    cdef Py_ssize_t start = 0, stop, size, at
    cdef Shape shape
    cdef char[8 * WIDEST] first
    cdef char* to
    cdef list found = []
    while start + SHORTEST <= len(items):
        stop = start
        if takes_shape(PyList_GET_ITEM(items, start), &shape):
            # Look before allocating, since most lists have no stretch at all.
            while stop < start + SHORTEST and is_alone(PyList_GET_ITEM(items, stop), references, excluded):
                if not packs(PyList_GET_ITEM(items, stop), &shape, first):
                    break
                stop += 1
        if stop < start + SHORTEST:
            start = max(stop, start + 1)
            continue
        size, stop = 8 * shape.width, start
        data = PyBytes_FromStringAndSize(NULL, size * (len(items) - start))
        to = PyBytes_AS_STRING(data)
        while stop < len(items) and is_alone(PyList_GET_ITEM(items, stop), references, excluded):
            if not packs(PyList_GET_ITEM(items, stop), &shape, to + size * (stop - start)):
                break
            stop += 1
        keys = tuple([<object>shape.keys[at] for at in range(shape.width * shape.is_dict)])
        codes = shape.codes[:shape.width].decode()
        found.append((start, stop, keys if keys or shape.is_tuple else None, codes, data[:size * (stop - start)]))
        start = stop
    return found


def in_columns(list items, Py_ssize_t references, is_plain):
    """Return the start, the end, the class, the names and the columns of values of each long stretch of instances.

    These have one class, for which `is_plain` holds, and the same attributes. Nothing but the list leads to them, which
    gives each so many `references`.
    """
    cdef Py_ssize_t start = 0, stop, at, column
    cdef Inline first, other
    cdef PyObject* item
    cdef int width
    cdef list found = [], columns
    while start + SHORTEST <= len(items):
        cls, stop = type(items[start]), start
        width = read_inline(PyList_GET_ITEM(items, start), &first)
        while width > 0 and stop < len(items):
            item = PyList_GET_ITEM(items, stop)
            if Py_REFCNT(item) > references or type(<object>item) is not cls or has_weak_references(item):
                break
            if read_inline(item, &other) != width or memcmp(first.names, other.names, width * sizeof(PyObject*)):
                break
            stop += 1
        if stop >= start + SHORTEST and is_plain(cls):
            columns = [[None] * (stop - start) for _ in range(width)]
            for at in range(start, stop):
                for column in range(min(width, read_inline(PyList_GET_ITEM(items, at), &other))):
                    (<list?>columns[column])[at - start] = <object>other.values[column]
            found.append((start, stop, cls, [<object>first.names[at] for at in range(width)], columns))
        start = max(stop, start + 1)
    return found

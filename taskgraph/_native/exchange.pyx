"""Exchange what two objects contain.

Python does not allow this for iterators, which only go forward, and needs long for a large dictionary.
"""

from cpython.object cimport PyObject
from libc.string cimport memcpy

from io import TextIOWrapper

cdef extern from "Python.h":
    bint PyObject_GC_IsTracked(object)
    void PyObject_GC_Track(object)
    ctypedef struct PyTypeObject:
        Py_ssize_t tp_basicsize
        Py_ssize_t tp_itemsize
        Py_ssize_t tp_dictoffset
        Py_ssize_t tp_weaklistoffset

cdef enum:
    LARGEST = 256           # bytes of such an object


def exchange(first, second):
    """Give each of two objects the content of the other. Two text files keep their attributes.

    Raises
    ------
    TypeError
        They are of different types, or objects of their type may have attributes, weak references, or any size. Or one
        is the `__dict__` of an object, which shares its keys with others.
    """
    cdef object cls = type(first)
    cdef PyTypeObject* kind = <PyTypeObject*><PyObject*>cls
    cdef Py_ssize_t size = kind.tp_basicsize - sizeof(PyObject)
    cdef char* one = <char*><PyObject*>first + sizeof(PyObject)
    cdef char* other = <char*><PyObject*>second + sizeof(PyObject)
    cdef char between[LARGEST]
    if cls is not type(second):
        raise TypeError(f"{cls.__name__} is not {type(second).__name__}")
    if cls is TextIOWrapper:        # its fields lie before these two
        size = min(kind.tp_dictoffset, kind.tp_weaklistoffset) - sizeof(PyObject)
        assert 0 < size <= LARGEST
    elif kind.tp_itemsize or kind.tp_dictoffset or kind.tp_weaklistoffset or size > LARGEST:
        raise TypeError(f"objects of type {cls.__name__} do not consist of their fields alone")
    if cls is dict and (last_of(one, size) != NULL or last_of(other, size) != NULL):    # `ma_values`
        raise TypeError("a dictionary shares its keys with others")
    memcpy(between, one, size)
    memcpy(one, other, size)
    memcpy(other, between, size)
    if cls is dict or cls is list:
        let_be_collected(first)
        let_be_collected(second)


cdef inline void* last_of(char* fields, Py_ssize_t size) noexcept:
    """Return the last field, which is a pointer."""
    return (<void**>(fields + size - sizeof(void*)))[0]


cdef void let_be_collected(object value):
    """Let the garbage collector look at a container. Python leaves out those that have never contained another one."""
    if not PyObject_GC_IsTracked(value):
        PyObject_GC_Track(value)

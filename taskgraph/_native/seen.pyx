"""Tell at once whether an object still contains the same items, without a look at what these contain."""

cimport cython
cimport numpy as cnp
from cpython.dict cimport PyDict_Next, PyDict_Size
from cpython.list cimport PyList_GET_ITEM, PyList_GET_SIZE
from cpython.object cimport PyObject
from cpython.tuple cimport PyTuple_GET_ITEM, PyTuple_GET_SIZE
from libc.string cimport memcmp

from collections import OrderedDict
from itertools import count

cdef extern from "Python.h":
    object PyObject_GenericGetDict(object, void*)
    ctypedef struct PyTypeObject:
        PyObject* tp_dict
        Py_ssize_t tp_basicsize

cnp.import_array()


cdef bint has_items(dict names, tuple items):
    """Return whether a dictionary consists of these keys and values, in this order."""
    cdef Py_ssize_t place = 0, at = 0
    cdef PyObject* key
    cdef PyObject* value
    if 2 * PyDict_Size(names) != PyTuple_GET_SIZE(items):
        return False
    while PyDict_Next(names, &place, &key, &value):
        if key != <PyObject*>PyTuple_GET_ITEM(items, at) or value != <PyObject*>PyTuple_GET_ITEM(items, at + 1):
            return False
        at += 2
    return True


cdef bint has_elements(list values, tuple items):
    """Return whether a list consists of these elements."""
    cdef Py_ssize_t at
    if PyList_GET_SIZE(values) != PyTuple_GET_SIZE(items):
        return False
    for at in range(PyTuple_GET_SIZE(items)):
        if <PyObject*>PyList_GET_ITEM(values, at) != <PyObject*>PyTuple_GET_ITEM(items, at):
            return False
    return True


cdef bint has_members(set values, tuple items) except -1:
    """Return whether a set consists of these elements, in this order."""
    cdef Py_ssize_t at = 0
    if len(values) != PyTuple_GET_SIZE(items):
        return False
    for value in values:
        if <PyObject*>value != <PyObject*>PyTuple_GET_ITEM(items, at):
            return False
        at += 1
    return True


cdef bint has_ordered_items(object names, tuple items) except -1:
    """Return whether an `OrderedDict` consists of these keys and values, in this order. Most are empty."""
    cdef Py_ssize_t at = 0
    if 2 * PyDict_Size(names) != PyTuple_GET_SIZE(items):
        return False
    if at == PyTuple_GET_SIZE(items):
        return True
    for key, value in names.items():
        if (
            <PyObject*>key != <PyObject*>PyTuple_GET_ITEM(items, at)
            or <PyObject*>value != <PyObject*>PyTuple_GET_ITEM(items, at + 1)
        ):
            return False
        at += 2
    return True


cdef bytes fields_of(object value):
    """Return the fields of an object that has no `__dict__`."""
    cdef object cls = type(value)
    cdef Py_ssize_t size = (<PyTypeObject*><PyObject*>cls).tp_basicsize - sizeof(PyObject)
    return (<char*><PyObject*>value + sizeof(PyObject))[:size]


cdef bint has_data(cnp.ndarray array, cnp.ndarray copy):
    """Return whether an array that owns its memory has the form and the data of its copy."""
    cdef size_t places = cnp.PyArray_NDIM(copy) * sizeof(cnp.npy_intp)
    return (
        cnp.PyArray_NDIM(array) == cnp.PyArray_NDIM(copy)
        and <PyObject*>cnp.PyArray_DESCR(array) == <PyObject*>cnp.PyArray_DESCR(copy)
        and memcmp(cnp.PyArray_DIMS(array), cnp.PyArray_DIMS(copy), places) == 0
        and memcmp(cnp.PyArray_STRIDES(array), cnp.PyArray_STRIDES(copy), places) == 0
        and memcmp(cnp.PyArray_DATA(array), cnp.PyArray_DATA(copy), cnp.PyArray_NBYTES(array)) == 0
    )


@cython.final
cdef class Seen:
    """What an object contained when this was made.

    Parameters
    ----------
    value
        A dictionary, a list, a set, an array, an `itertools.count`, a class, or an object whose state is either its
        `__dict__` or its slots. Somebody else has to keep the values of slots alive.
    copy
        A copy of the array, or None.
    name
        The only attribute that counts, or None.
    """

    cdef object value
    cdef object cls
    cdef object content
    cdef object name
    cdef Seen attributes        # of an object of a class derived from `dict`

    def __init__(self, value, copy=None, name=None):
        self.value, self.cls, self.name = value, type(value), name
        if name is not None:
            self.content = self.names().get(name, Seen)
        elif copy is not None:
            self.content = copy
        elif type(value) is list or type(value) is set:
            self.content = tuple(value)
        elif type(value) is count or not (isinstance(value, dict) or self.cls.__dictoffset__):
            self.content = fields_of(value)
        else:
            items = value.items() if type(value) is OrderedDict else dict.items(self.names())
            self.content = tuple([part for item in items for part in item])
            if isinstance(value, dict) and type(value) is not OrderedDict and self.cls.__dictoffset__:
                self.attributes = Seen(PyObject_GenericGetDict(value, NULL))

    cdef dict names(self):
        """Return the dictionary that contains the items."""
        if isinstance(self.value, dict):
            return <dict>self.value
        if isinstance(self.value, type):
            return <dict>(<PyTypeObject*><PyObject*>self.value).tp_dict
        return PyObject_GenericGetDict(self.value, NULL)

    cdef bint is_same(self) except -1:
        if type(self.value) is not self.cls:    # the program has assigned `__class__`
            return False
        if self.name is not None:
            return self.names().get(self.name, Seen) is self.content
        if type(self.content) is bytes:
            return fields_of(self.value) == self.content
        if type(self.content) is not tuple:
            return has_data(self.value, self.content)
        if type(self.value) is list:
            return has_elements(self.value, self.content)
        if type(self.value) is OrderedDict:
            return has_ordered_items(self.value, self.content)
        if type(self.value) is set:
            return has_members(self.value, self.content)
        return has_items(self.names(), self.content) and (self.attributes is None or self.attributes.is_same())


def may_have_changed(list seen):
    """Return the places of those in a list that may have changed. An item None always may have."""
    cdef Py_ssize_t at
    return [at for at in range(len(seen)) if seen[at] is None or not (<Seen>seen[at]).is_same()]

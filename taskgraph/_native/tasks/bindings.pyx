"""Check whether a task still refers to its protected arrays as it did before.

The check runs after every epoch, so it is compiled. `taskgraph.core.snapshots.protected_names` handles differences.
"""

cimport cython
cimport numpy as cnp
from cpython.exc cimport PyErr_Clear
from cpython.object cimport PyObject
from libc.string cimport memcmp
from numpy cimport ndarray

cnp.import_array()

cdef extern from "Python.h":
    Py_ssize_t Py_REFCNT(PyObject* thing) noexcept
    void Py_DecRef(PyObject* thing) noexcept
    PyObject* PyDict_GetItemWithError(object mapping, object key) except? NULL
    PyObject* PyObject_GetAttr(object owner, object name) noexcept


@cython.final
cdef class Bindings:
    """The references that lead from one task to its protected arrays.

    Parameters
    ----------
    views : sequence of ndarray
        A view of each protected array, of all its elements. The framework must not have other references to the
        arrays: the reference count of an array then shows whether the task still uses it.

    Attributes
    ----------
    links : list of (owner, key, value)
        `key` is an index if the owner is a list, a key if it is a dict, and the name of an attribute for any other
        object. The value None means that there is no such element. `links` is None at first, which counts as a change.
    """

    cdef tuple views
    cdef public list links

    def __init__(self, views):
        cdef ndarray view
        self.views = tuple(views)
        for view in self.views:
            if cnp.PyArray_BASE(view) == NULL:
                raise ValueError("an array is not a view of another one")

    cdef bint are_kept(self) except -1:
        cdef tuple link
        cdef ndarray view
        if self.links is None:
            return False
        for view in self.views:
            if not is_kept(view):
                return False
        for link in self.links:
            if not leads(link[0], link[1], link[2]):
                return False
        return True


cpdef Py_ssize_t first_changed(list tasks, Py_ssize_t start=0) except -2:
    """Return the index of the first `Bindings`, from `start` on, with a changed reference, or -1. Skip None."""
    cdef Py_ssize_t i
    cdef Bindings bindings
    for i in range(start, len(tasks)):
        bindings = tasks[i]
        if bindings is not None and not bindings.are_kept():
            return i
    return -1


def is_referred_to(ndarray view not None):
    """Return True if anything except this view refers to the array that it is a view of."""
    return Py_REFCNT(cnp.PyArray_BASE(view)) > 1


cdef bint is_kept(ndarray view) noexcept:
    """Return True if the array of a view is still in use and was not changed in place, such as resized."""
    cdef PyObject* base = cnp.PyArray_BASE(view)
    cdef ndarray array
    if Py_REFCNT(base) <= 1:
        return False
    array = <ndarray>base
    return (cnp.PyArray_DATA(array) == cnp.PyArray_DATA(view) and cnp.PyArray_DESCR(array) == cnp.PyArray_DESCR(view)
            and cnp.PyArray_NDIM(array) == cnp.PyArray_NDIM(view)
            and memcmp(cnp.PyArray_DIMS(array), cnp.PyArray_DIMS(view),
                       cnp.PyArray_NDIM(view) * sizeof(cnp.npy_intp)) == 0)


cdef bint leads(owner, key, value) except -1:
    """Return True if an owner still refers to a value."""
    cdef PyObject* found
    cdef Py_ssize_t at
    if isinstance(owner, dict):
        found = PyDict_GetItemWithError(owner, key)
        return found == <PyObject*>value or (found == NULL and value is None)
    if isinstance(owner, list):
        at = key
        return at < len(<list>owner) and (<list>owner)[at] is value
    found = PyObject_GetAttr(owner, key)
    if found == NULL:                       # no such attribute, or its code raised an error
        PyErr_Clear()
        return value is None
    Py_DecRef(found)
    return found == <PyObject*>value

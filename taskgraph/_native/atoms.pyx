"""Look at containers of numbers and text without a call of Python for each item.

An atom is a number, text, bytes, True, False or None, or a tuple of atoms. NaN is none, because containers find it only
by its identity.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from cpython.long cimport PyLong_AsLongLongAndOverflow
from libc.stdint cimport uint64_t

from taskgraph._native.blockhash cimport hash_bytes

cdef extern from "Python.h":
    Py_ssize_t PyUnicode_GET_LENGTH(object)
    int PyUnicode_KIND(object)
    void* PyUnicode_DATA(object)

cdef enum:
    DEPTH = 100             # of tuples within tuples
    MANY = 8                # items of a container that are worth a look at all of them at once
    LONG = 4096             # longer bytes are stored apart from a pickle


cdef inline uint64_t mixed(uint64_t hash, uint64_t word) noexcept:
    """Add a word to a checksum (the finalizer of SplitMix64). The result is never 0."""
    hash = hash * <uint64_t>0x9E3779B97F4A7C15 + word
    hash = (hash ^ (hash >> 30)) * <uint64_t>0xBF58476D1CE4E5B9
    hash = (hash ^ (hash >> 27)) * <uint64_t>0x94D049BB133111EB
    hash ^= hash >> 31
    return hash if hash else 1


cdef uint64_t of_atom(object value, int depth) except? 0:
    """Return a checksum of an atom, or 0 if the object is none. It is the same in every process."""
    cdef int overflow = 0
    cdef long long integer
    cdef double real
    cdef uint64_t* bits = <uint64_t*>&real
    cdef uint64_t inner
    cdef object kind = type(value)
    if kind is float:
        real = value
        return mixed(1, bits[0]) if real == real else 0
    if kind is int:
        integer = PyLong_AsLongLongAndOverflow(value, &overflow)
        return mixed(2, of_atom(hex(value), depth) if overflow else <uint64_t>integer)
    if kind is str:
        return mixed(3, hash_bytes(PyUnicode_DATA(value), PyUnicode_GET_LENGTH(value) * PyUnicode_KIND(value)))
    if kind is bytes:
        return mixed(4, hash_bytes(PyBytes_AS_STRING(value), PyBytes_GET_SIZE(value))) if len(value) < LONG else 0
    if kind is tuple and depth < DEPTH:
        inner = of_items(value, depth + 1)
        return mixed(5, inner) if inner else 0
    return 6 if value is None else 7 if value is True else 8 if value is False else 0


cdef uint64_t of_items(object values, int depth) except? 0:
    """Return a checksum of atoms in their order, or 0 if one of them is none."""
    cdef uint64_t hash = 9, one
    for value in values:
        one = of_atom(value, depth)
        if one == 0:
            return 0
        hash = mixed(hash, one)
    return hash


def checksum_of_atoms(container):
    """Return a checksum of the items of a list, tuple, set or dict.

    Returns
    -------
    int
        0 if an item is no atom, or the object has another type, such as a subclass of these.
    """
    cdef uint64_t hash = 9, keys, one
    cdef object kind = type(container)
    if kind is list or kind is tuple:
        return of_items(container, 0)
    if kind is dict:
        keys, one = of_items(container, 0), of_items((<dict>container).values(), 0)
        return mixed(keys, one) if keys and one else 0
    if kind is set or kind is frozenset:
        for value in container:         # in any order
            one = of_atom(value, 0)
            if one == 0:
                return 0
            hash += one
        return hash or 1
    return 0


def integers_above(container, long long least):
    """Return the integers that are greater than `least`, among the items of a container, or the keys of a dict."""
    cdef int overflow = 0
    return [
        value for value in container
        if type(value) is int and PyLong_AsLongLongAndOverflow(value, &overflow) > least
    ]


class SkipsAtoms:
    """A base class for a pickler that replaces some objects: pickle asks for each number and text, too.

    An object with an id in `paths` is replaced by ``("at", path)``. The pickler's `stand_in` returns what stands for
    another one, or None. It is asked about the ids in `watched`, the types in `replaced`, texts in `paths`, NaN, long
    bytes, and containers of at least 8 items.
    """

    def persistent_id(self, value):
        """Return what stands for an object, or None."""
        cdef object kind = type(value)
        if kind is int or kind is bool or value is None or (kind is float and value == value):
            return None
        cdef object number = <size_t><void*>value
        path = self.paths.get(number)
        if kind is str:
            return None if path is None else self.stand_in(value)
        if number in self.watched:
            return self.stand_in(value)
        if path is not None:
            return "at", path
        if kind is list or kind is tuple or kind is dict:
            return self.stand_in(value) if len(value) >= MANY else None
        if kind is bytes:
            return self.stand_in(value) if len(value) >= LONG else None
        return self.stand_in(value) if kind is float or kind in self.replaced else None

"""What a walk over the objects of a program asks about each of them, without a call of Python for each item."""

cimport cython
cimport numpy as cnp
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from cpython.list cimport PyList_GET_ITEM, PyList_GET_SIZE
from cpython.long cimport PyLong_AsLongLongAndOverflow
from cpython.object cimport PyObject
from libc.stdint cimport uint64_t
from libc.string cimport memcpy

from taskgraph._native.memory.blockhash cimport hash_bytes
from taskgraph._native.state.instances cimport Inline, own_attributes, read_inline

import weakref
from copyreg import __newobj__
from functools import partial

from taskgraph._native.state.instances import fill_instance

cdef extern from "Python.h":
    Py_ssize_t PyUnicode_GET_LENGTH(object)
    Py_ssize_t Py_REFCNT(PyObject*)
    int PyUnicode_KIND(object)
    void* PyUnicode_DATA(object)

cdef extern from *:
    void __builtin_prefetch(const void*)

cnp.import_array()


# ---- containers of atoms ----
#
# An atom is a number, text, bytes, True, False or None, or a tuple of atoms. NaN is none, because containers find it
# only by its identity.

cdef enum:
    DEPTH = 100             # of tuples within tuples
    SHALLOW = 3             # from this depth on, a tuple that occurs again is not read again
    MANY = 8                # items of a container that are worth a look at all of them at once
    LONG = 4096             # longer bytes are stored apart from a pickle


cdef dict deep_tuples = {}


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
        inner = of_items(value, depth + 1) if depth < SHALLOW else of_deep(value, depth)
        return mixed(5, inner) if inner else 0
    return 6 if value is None else 7 if value is True else 8 if value is False else 0


cdef uint64_t of_deep(tuple value, int depth) except? 0:
    """Return `of_items` of a tuple. Levels that share their tuples would otherwise double the work with each level."""
    key = <size_t><void*>value * DEPTH + depth
    try:
        if key not in deep_tuples:
            deep_tuples[key] = of_items(value, depth + 1)
        return deep_tuples[key]
    finally:
        if depth == SHALLOW:
            deep_tuples.clear()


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


cdef bint is_among(object value, tuple tables) except -1:
    for ids in tables:
        if <size_t><void*>value in ids:
            return True
    return False


cdef uint64_t of_text(object text) noexcept:
    """Return a checksum of a string. For a short one, such as a field of a table, `hash_bytes` starts too slowly."""
    cdef const unsigned char* data = <const unsigned char*>PyUnicode_DATA(text)
    cdef Py_ssize_t size = PyUnicode_GET_LENGTH(text) * PyUnicode_KIND(text), at
    cdef uint64_t hash = 13 + size, word = 0
    if size > 256:
        return mixed(hash, hash_bytes(data, size))
    if size < 8:
        for at in range(size):
            word = word << 8 | data[at]
    else:
        for at in range(0, size - 8, 8):
            memcpy(&word, data + at, 8)
            hash = mixed(hash, word)
        memcpy(&word, data + size - 8, 8)
    return mixed(hash, word)


cdef uint64_t of_nested(object value, Py_ssize_t longest, tuple skipped, list rest) except? 0:
    """Return a checksum of an atom, or of a container of at most `longest` items. Append anything else to `rest`."""
    cdef uint64_t hash = 10
    cdef object kind = type(value)
    if kind is str:
        return of_text(value)
    if kind is not list and kind is not tuple and kind is not dict:
        hash = of_atom(value, 0)
        if hash or kind is float:
            return hash or 11           # NaN
    elif 0 < longest >= len(value) and not is_among(value, skipped):
        # The limit shrinks with the depth. That ends cycles, and bounds the work for containers that rows share.
        longest //= 16
        if kind is dict:
            for key, item in (<dict>value).items():
                hash = mixed(hash, of_nested(key, longest, skipped, rest))
                hash = mixed(hash, of_nested(item, longest, skipped, rest))
        else:
            for item in value:
                hash = mixed(hash, of_nested(item, longest, skipped, rest))
        return mixed(hash, kind is dict)
    rest.append(value)
    return 12


cdef inline void prefetch_rows(list rows, Py_ssize_t at) noexcept:
    """Load the rows after an index into the CPU's cache. Waiting for their scattered fields takes most of the time."""
    cdef Py_ssize_t index
    cdef char* field
    if at + 8 < len(rows):
        __builtin_prefetch(PyList_GET_ITEM(rows, at + 8))
        row = rows[at + 2]
        if type(row) is list:
            for index in range(min(PyList_GET_SIZE(row), 32)):
                field = <char*>PyList_GET_ITEM(row, index)
                __builtin_prefetch(field)
                __builtin_prefetch(field + 64)


def checksum_of_items(items, skipped):
    """Return a checksum of the atoms among some items and in their short lists, tuples and dicts, such as rows.

    Also return the objects that it does not cover. These include containers with an id in a table of `skipped`.
    """
    cdef uint64_t hash = 9
    cdef list rest = []
    cdef tuple tables = tuple(skipped)
    cdef Py_ssize_t at = 0
    for item in items:
        if type(items) is list:
            prefetch_rows(items, at)
            at += 1
        hash = mixed(hash, of_nested(item, 1024, tables, rest))
    return hash, rest


def checksums_of_instances(list values, container, is_plain, skipped):
    """Return for each value the `checksum_of_items` of 1 and its labeled attributes, or 0 if there is more to know.

    That is so unless it is the corresponding item of a list or dictionary and of nothing else, `is_plain` holds for its
    class, and that checksum covers all of it.
    """
    cdef Inline inline
    cdef Py_ssize_t at = 0, column, width
    cdef uint64_t hash, start = mixed(9, of_atom(1, 0))
    cdef list found = [0] * len(values), rest = []
    cdef tuple tables = tuple(skipped)
    cdef dict labels = {}
    cls = None
    for item in container.values() if type(container) is dict else container:
        if at == len(values) or values[at] is not item:
            break
        at += 1
        width = read_inline(<PyObject*>item, &inline)
        if width <= 0 or Py_REFCNT(<PyObject*>item) > 3 or is_among(item, tables):
            continue
        if type(item) is not cls and not is_plain(item):
            continue
        cls, hash, width = type(item), start, read_inline(<PyObject*>item, &inline)
        for column in range(width):
            name = <object>inline.names[column]
            label = labels.get(name) or labels.setdefault(name, mixed(10, of_text(f".{name}")))
            hash = mixed(hash, mixed(mixed(label, of_nested(<object>inline.values[column], 64, tables, rest)), 0))
        if rest:
            rest = []
        else:
            found[at - 1] = hash
    return found


def integers_above(container, long long least):
    """Return the integers that are greater than `least`, among the items of a container, or the keys of a dict."""
    cdef int overflow = 0
    return [
        value for value in container
        if type(value) is int and PyLong_AsLongLongAndOverflow(value, &overflow) > least
    ]


class SkipsAtoms:
    """A base class for a pickler that replaces some objects: pickle asks for each number and text, too.

    An object with an id in `paths` is replaced by its path. The pickler's `stand_in` returns what stands for
    another one, or None. It is asked about the ids in `watched`, the types in `replaced`, texts in `paths`, NaN, long
    bytes and arrays, and containers of at least 8 items.

    Likewise, `reduce` returns how to make an object again. It is not asked about the types in `ordinary`, except for
    the ids in a table of `exceptions`, nor about a plain array of numbers if `make_array` can make that. `is_simple`
    says whether pickle would save the instances of a class as their `__dict__`.
    """

    def persistent_id(self, value):
        """Return what stands for an object, or None."""
        cdef object kind = type(value)
        if kind is int or kind is bool or value is None or (kind is float and value == value):
            return None
        cdef object number = <size_t><void*>value
        paths = self.paths
        path = (<dict>paths).get(number) if type(paths) is dict else paths.get(number)
        if kind is str:
            return None if path is None else self.stand_in(value)
        if number in self.watched:
            return self.stand_in(value)
        if path is not None:
            return path
        if kind is list or kind is tuple or kind is dict:
            return self.stand_in(value) if len(value) >= MANY else None
        if kind is bytes:
            return self.stand_in(value) if len(value) >= LONG else None
        if kind is cnp.ndarray:
            return self.stand_in(value) if cnp.PyArray_NBYTES(value) >= LONG else None
        return self.stand_in(value) if kind is float or kind in self.replaced else None

    def reducer_override(self, value):
        """Return how to make an object again, or ``NotImplemented`` if pickle knows that."""
        cdef object kind = type(value)
        cdef cnp.ndarray array
        if kind is cnp.ndarray:
            array = value
            if cnp.PyArray_BASE(array) == NULL and cnp.PyArray_IS_C_CONTIGUOUS(array) and cnp.PyArray_ISNUMBER(array):
                if (make := self.make_array) is not None:
                    data = (<char*>cnp.PyArray_DATA(array))[:cnp.PyArray_NBYTES(array)]
                    return make, (data, array.descr, value.shape)
        elif kind in self.ordinary and not is_among(value, self.exceptions):
            return self.by_default(value)
        made = self.reduce(value)
        return self.by_default(value) if made is NotImplemented else made

    def by_default(self, value):
        """Reduce an object as pickle would, but without giving it or its copy a `__dict__`."""
        cdef Inline inline
        if read_inline(<PyObject*>value, &inline) <= 0 or not self.is_simple(type(value)):
            return NotImplemented
        return __newobj__, (type(value),), own_attributes(value), None, None, fill_instance


def data_address(cnp.ndarray array not None):
    """Return the address of an array's first element. `__array_interface__` would describe all of the array."""
    return <size_t>cnp.PyArray_DATA(array)


# ---- what a function has returned for each class ----

cdef object caches = weakref.WeakSet()


@cython.final
cdef class PerType:
    """A function of a class that is called once for each. This keeps no class alive."""
    cdef object find
    cdef dict known         # by the address of each class
    cdef dict ends          # the weak references that remove an entry, before another class can get the address
    cdef object __weakref__

    def __init__(self, find):
        self.find, self.known, self.ends = find, {}, {}
        caches.add(self)

    def __call__(self, cls):
        cdef object key = <size_t><void*>cls
        try:
            return self.known[key]
        except KeyError:
            pass
        self.known[key] = found = self.find(cls)
        self.ends[key] = weakref.ref(cls, partial(remove, self.known, self.ends, key))
        return found


def remove(known, ends, key, ended):
    known.pop(key, None)
    ends.pop(key, None)


def forget_all():
    """Let each such function be called again."""
    for cache in list(caches):
        (<PerType>cache).known.clear()

"""What a walk over the objects of a program asks about each of them, without a call of Python for each item."""

cimport cython
cimport numpy as cnp
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from cpython.dict cimport PyDict_Next, PyDict_Size
from cpython.list cimport PyList_GET_ITEM, PyList_GET_SIZE
from cpython.long cimport PyLong_AsLongLongAndOverflow
from cpython.object cimport PyObject, PyObject_GenericGetAttr
from cpython.tuple cimport PyTuple_GET_ITEM, PyTuple_GET_SIZE
from libc.stdint cimport uint64_t
from libc.string cimport memcmp, memcpy

from taskgraph._native.memory.blockhash cimport hash_bytes

import weakref
from collections import OrderedDict
from functools import partial
from itertools import count

cdef extern from "Python.h":
    Py_ssize_t PyUnicode_GET_LENGTH(object)
    int PyUnicode_KIND(object)
    void* PyUnicode_DATA(object)
    object PyObject_GenericGetDict(object, void*)
    ctypedef struct PyTypeObject:
        PyObject* tp_dict
        Py_ssize_t tp_basicsize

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
    the ids in a table of `exceptions`, nor about a plain array of numbers if `make_array` can make that.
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
            return NotImplemented
        return self.reduce(value)


def data_address(cnp.ndarray array not None):
    """Return the address of an array's first element. `__array_interface__` would describe all of the array."""
    return <size_t>cnp.PyArray_DATA(array)


def attributes_in(value, list slots):
    """Return the attributes of an object itself, given the names of its slots. No hook of its class is called."""
    cdef dict found
    try:
        found = dict(PyObject_GenericGetAttr(value, "__dict__"))
    except AttributeError:
        found = {}
    for name in slots:
        try:
            found[name] = PyObject_GenericGetAttr(value, name)
        except AttributeError:      # it was never assigned
            continue
    return found


# ---- whether an object still contains the same items, whatever these contain ----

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
                own = PyObject_GenericGetDict(value, NULL)
                self.attributes = None if own is value else Seen(own)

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

"""Tell whether objects have changed, quickly enough for each snapshot. `state.watching.watch` chooses the checks.

A *check* is either a `Seen`, or a function that returns True while its object is as it was.
"""

cimport cython
cimport numpy as cnp
from cpython.buffer cimport PyBUF_READ
from cpython.dict cimport PyDict_Next, PyDict_Size
from cpython.exc cimport PyErr_CheckSignals
from cpython.memoryview cimport PyMemoryView_FromMemory
from cpython.object cimport Py_TYPE, PyObject
from cpython.sequence cimport PySequence_Fast_GET_ITEM
from cpython.tuple cimport PyTuple_GET_ITEM
from libc.stdint cimport uint64_t
from libc.string cimport memcmp, memset

from taskgraph._native.state.generators cimport current_turn
from taskgraph._native.state.instances cimport Inline, own_attributes, read_inline
from taskgraph._native.state.objects cimport mixed, of_atom
from taskgraph._native.state.records cimport ARRAY, NUMBER, OBJECT, OTHER, TUPLE, Form, form_of
from taskgraph._native.state.references cimport (
    WATCHED, Reference, References, are_alive, has_weak_references, stand_for, stands_for,
)

import itertools
from collections import OrderedDict
from gc import get_referents
from math import gcd

import numpy as np
from xxhash import xxh3_128, xxh3_128_intdigest

cdef extern from "Python.h":
    Py_ssize_t Py_REFCNT(PyObject*)
    Py_ssize_t Py_SIZE(PyObject*)
    object PyObject_GenericGetDict(object, void*)
    ctypedef struct Class "PyTypeObject":
        PyObject* tp_dict
        Py_ssize_t tp_basicsize

cnp.import_array()

cdef enum:
    REMEMBERED = 1 << 16    # the hash of this many bytes is computed once in a turn, however many tasks hold them
    CHUNK = 1 << 20         # bytes that are hashed without a look for signals
    VAST = 1 << 28          # a view of more bytes is read through its memory, if that is much smaller
    RECORD_BYTES = 1024     # of an array within a record
    NAMES = 61

cdef dict hashes = {}
cdef uint64_t hashed_in = 0


cpdef tuple underlying(array):
    """Return the items in the memory of a *vast* view, such as sliding windows or a broadcast, and its place in them.

    The place is the first item, the shape and the strides, counted in items. Any other array is returned with None.
    """
    if array.nbytes <= VAST or array.flags.forc:
        return array, None
    strides = [stride if length > 1 else 0 for length, stride in zip(array.shape, array.strides)]
    unit = gcd(*strides) or array.itemsize
    steps = tuple([stride // unit for stride in strides])
    reaches = [(length - 1) * step for length, step in zip(array.shape, steps)]
    count = sum(map(abs, reaches)) + 1
    if 8 * count > array.size:
        return array, None
    lowest = np.asarray(array)[tuple([slice(-1, None) if step < 0 else slice(1) for step in steps])]
    items = np.lib.stride_tricks.as_strided(lowest, (count,), (unit,))
    return items, (-sum([reach for reach in reaches if reach < 0]), array.shape, steps)


cpdef object hash_memory(cnp.ndarray array):
    """Return the 128-bit XXH3 of all bytes of an array, in their order in memory."""
    if not (cnp.PyArray_IS_C_CONTIGUOUS(array) or cnp.PyArray_IS_F_CONTIGUOUS(array)):
        array = underlying(array)[0].ravel("K")
    cdef Py_ssize_t size = cnp.PyArray_NBYTES(array), at
    cdef char* data = <char*>cnp.PyArray_DATA(array)
    if size <= CHUNK:
        return xxh3_128_intdigest(PyMemoryView_FromMemory(data, size, PyBUF_READ))
    found = xxh3_128()
    for at in range(0, size, CHUNK):
        found.update(PyMemoryView_FromMemory(data + at, min(size - at, CHUNK), PyBUF_READ))
        PyErr_CheckSignals()
    return found.intdigest()


cdef object hash_once(cnp.ndarray array):
    global hashed_in
    if cnp.PyArray_NBYTES(array) < REMEMBERED:
        return hash_memory(array)
    if hashed_in != current_turn():
        hashed_in = current_turn()
        hashes.clear()
    key = <size_t><void*>array, <size_t>cnp.PyArray_DATA(array), cnp.PyArray_NBYTES(array)
    if key not in hashes:
        hashes[key] = hash_memory(array)
    return hashes[key]


@cython.final
cdef class SameArray:
    """Checks that an array has the same shape and type, and either the same bytes or, without `by_content`, address.

    Parameters
    ----------
    value
        The array, or a `Reference` to it.
    digest
        The hash of its bytes, if that is known.
    """
    cdef object array, dtype
    cdef tuple shape
    cdef void* memory
    cdef readonly object digest

    def __init__(self, value, bint by_content=True, digest=None):
        cdef cnp.ndarray array = <cnp.ndarray?>object_of(value)
        self.array, self.dtype, self.shape = value, array.descr, (<object>array).shape
        self.memory = cnp.PyArray_DATA(array)
        self.digest = digest or hash_memory(array) if by_content else None

    def __call__(self):
        cdef int axis
        cdef cnp.ndarray array = object_of(self.array)
        if array is None or cnp.PyArray_NDIM(array) != len(self.shape):
            return False
        for axis in range(len(self.shape)):
            if cnp.PyArray_DIM(array, axis) != <Py_ssize_t>self.shape[axis]:
                return False
        if array.descr is not self.dtype and array.descr != self.dtype:
            return False
        if self.digest is None:
            return cnp.PyArray_DATA(array) == self.memory
        return hash_once(array) == self.digest


cdef inline bint has_pair(tuple items, Py_ssize_t at, PyObject* key, PyObject* value) noexcept:
    return stands_for(PyTuple_GET_ITEM(items, 2 * at), key) and stands_for(PyTuple_GET_ITEM(items, 2 * at + 1), value)


cdef bint has_items(dict names, tuple items):
    """Return whether a dictionary consists of these keys and values, in this order."""
    cdef Py_ssize_t place = 0, at = 0
    cdef PyObject* key
    cdef PyObject* value
    if 2 * PyDict_Size(names) != len(items):
        return False
    while PyDict_Next(names, &place, &key, &value):
        if not has_pair(items, at, key, value):
            return False
        at += 1
    return True


cdef bint has_ordered_items(object names, tuple items) except -1:
    """Return whether an `OrderedDict` consists of these keys and values, in this order. Most are empty."""
    cdef Py_ssize_t at = 0
    if 2 * PyDict_Size(names) != len(items):
        return False
    for key, value in names.items() if items else ():
        if not has_pair(items, at, <PyObject*>key, <PyObject*>value):
            return False
        at += 1
    return True


cdef bytes fields_of(object value):
    """Return the fields of an object that has no `__dict__`."""
    cdef object cls = type(value)
    cdef Py_ssize_t size = (<Class*><PyObject*>cls).tp_basicsize - sizeof(PyObject)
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


cdef dict names_of(value):
    """Return the dictionary that contains the items or attributes of an object, or a copy of it."""
    cdef Inline inline
    if isinstance(value, dict):
        return <dict>value
    if isinstance(value, type):
        return <dict>(<Class*><PyObject*>value).tp_dict
    if read_inline(<PyObject*>value, &inline) >= 0:
        return own_attributes(value)
    return PyObject_GenericGetDict(value, NULL)


cdef inline object object_of(value):
    return (<Reference>value).get() if type(value) is Reference else value


@cython.final
cdef class Seen:
    """Checks that an object still contains the same items, whatever these contain.

    Parameters
    ----------
    value
        A dictionary, a list, a set, an array, an `itertools.count`, a cell, a class, or an object whose state is either
        its `__dict__` or its slots. Given a `Reference` to it, this keeps neither it nor its items alive.
    copy
        A copy of the array, or None.
    name
        The only attribute that counts, or None.
    """

    cdef object value, cls, name, content
    cdef tuple items
    cdef Seen attributes        # of an object of a class derived from `dict`

    def __init__(self, value, copy=None, name=None):
        cdef References references = (<Reference>value).owner if type(value) is Reference else None
        self.value, self.name = value, name
        value, items = object_of(value), ()
        self.cls = type(value)
        if name is not None:
            self.content = names_of(value).get(name, Seen)
        elif copy is not None:
            self.content = copy
        elif type(value) is list or type(value) is set:
            items = value
        elif type(value) is itertools.count or not (isinstance(value, dict) or self.cls.__dictoffset__):
            self.content, items = fields_of(value), get_referents(value)
        else:
            pairs = value.items() if type(value) is OrderedDict else dict.items(names_of(value))
            items = [part for pair in pairs for part in pair]
            if isinstance(value, dict) and type(value) is not OrderedDict and self.cls.__dictoffset__:
                if (own := PyObject_GenericGetDict(value, NULL)) is not value:
                    self.attributes = Seen(own if references is None else references.add(own, WATCHED))
        self.items = tuple(items) if references is None else references.frozen(items)

    cdef bint is_same(self) except -1:
        cdef Inline inline
        cdef Py_ssize_t at, size
        value = object_of(self.value)
        if type(value) is not self.cls:     # it has ended, or the program has assigned `__class__`
            return False
        if self.name is not None:
            return names_of(value).get(self.name, Seen) is self.content
        if type(self.content) is bytes:
            return fields_of(value) == self.content and are_alive(self.items)
        if self.content is not None:
            return has_data(value, self.content)
        if type(value) is list or type(value) is set:
            return stand_for(self.items, value if type(value) is list else list(value))
        if type(value) is OrderedDict:
            return has_ordered_items(value, self.items)
        size = -1 if isinstance(value, dict) else read_inline(<PyObject*>value, &inline)
        if size < 0:
            return has_items(names_of(value), self.items) and (self.attributes is None or self.attributes.is_same())
        if 2 * size != len(self.items):
            return False
        for at in range(size):
            if not has_pair(self.items, at, inline.names[at], inline.values[at]):
                return False
        return True


def may_have_changed(list seen):
    """Return the places of those in a list that may have changed. An item None always may have."""
    cdef Py_ssize_t at
    return [at for at in range(len(seen)) if seen[at] is None or not (<Seen>seen[at]).is_same()]


@cython.final
cdef class Guard:
    """A check that consists of others. Once it has passed, it is not repeated until a task has run."""
    cdef list seens, functions
    cdef uint64_t passed_in

    def __init__(self, checks=()):
        self.reset(checks)

    def reset(self, checks):
        """Replace the checks."""
        self.seens, self.functions, self.passed_in = [], [], current_turn() - 1
        for check in checks:
            (self.seens if type(check) is Seen else self.functions).append(check)

    def __call__(self):
        if self.passed_in != current_turn():
            if self.seens and may_have_changed(self.seens):
                return False
            for function in self.functions:
                if not function():
                    return False
            self.passed_in = current_turn()
        return True


@cython.final
cdef class Tables:
    """Several dictionaries that are searched in turn, like a `ChainMap`. No value may be None."""
    cdef tuple tables

    def __init__(self, *tables):
        self.tables = tables

    cpdef object get(self, key):
        """Return the first value of a key, or None."""
        for table in self.tables:
            found = table.get(key)
            if found is not None:
                return found
        return None

    def __contains__(self, key):
        return self.get(key) is not None

    def __getitem__(self, key):
        found = self.get(key)
        if found is None:
            raise KeyError(key)
        return found


@cython.final
cdef class Records:
    """Checks a long list or dictionary and the plain data within it (see `state.objects.records`) by a checksum.

    The *records* are the lists, dictionaries, plain objects and small arrays. The path of each is that of the container
    and its number, which is the same in each process. Nothing is kept of a record to which only its holder refers.

    Parameters
    ----------
    known
        The ids of the objects that count as no records.
    paths
        Gets the paths of the records that something else may refer to, by id. Each check renews these.

    Attributes
    ----------
    others : list
        The other objects that the records refer to, except for atoms. It is emptied when the references let go.
    digest, count : int
        A checksum of the records that is the same in each process, and their number.
    """
    cdef Reference container
    cdef str path
    cdef object form_of_class, known, last_class
    cdef Form last_form
    cdef dict paths, shared
    cdef tuple frozen
    cdef list todo, found, listed
    cdef set met
    cdef uint64_t sum, identity, first_identity
    cdef PyObject* names[NAMES]
    cdef uint64_t sums_of_names[NAMES]
    cdef readonly list others
    cdef readonly uint64_t digest
    cdef readonly Py_ssize_t count

    def __init__(self, Reference container not None, str path, known, dict paths, form_of_class):
        self.container, self.path, self.known, self.form_of_class = container, path, known, form_of_class
        self.paths, self.shared, self.listed = paths, {}, []
        self.read(None)
        self.digest, self.first_identity, self.known = self.sum, self.identity, set(map(id, self.others))
        self.frozen = container.owner.frozen(self.others) if self.count else ()
        container.owner.until_let_go.append(self.others)

    def __call__(self):
        if self.container.get() is None or not are_alive(self.frozen):
            return False
        self.read(None)
        self.others.clear()
        return self.sum == self.digest and self.identity == self.first_identity

    def all(self):
        """Return the records of the unchanged container."""
        if not self.listed and self.container.get() is not None:
            self.read(self.listed)
            self.others.clear()
            self.container.owner.until_let_go.append(self.listed)
        return self.listed

    def forget(self):
        """Take the records out of `paths`."""
        for number, path in self.shared.items():
            if self.paths.get(number) is path:
                del self.paths[number]
        self.shared = {}

    cdef int read(self, list found) except -1:
        cdef Inline inline
        cdef PyObject* key
        cdef PyObject* item
        cdef Py_ssize_t at, size
        container = self.container.get()
        self.forget()
        self.todo, self.met, self.found, self.others = [container], {<size_t><void*>container}, found, []
        self.sum, self.identity, self.count = 1, 1, 0
        memset(self.names, 0, sizeof(self.names))
        for holder in self.todo:    # the list grows
            size = read_inline(<PyObject*>holder, &inline)
            if isinstance(holder, (list, tuple)):
                self.sum = mixed(self.sum, Py_SIZE(<PyObject*>holder))
                at = 0
                while at < Py_SIZE(<PyObject*>holder):
                    self.add(PySequence_Fast_GET_ITEM(holder, at))
                    at += 1
            elif size >= 0:
                self.sum = mixed(self.sum, size)
                for at in range(size):
                    self.add_name(inline.names[at])
                for at in range(size):
                    self.add(inline.values[at])
            else:
                items = holder if type(holder) is dict else holder.__dict__
                self.sum, at, size = mixed(self.sum, len(items)), 0, 0
                while PyDict_Next(items, &at, &key, NULL):
                    self.add_name(key)
                while PyDict_Next(items, &size, NULL, &item):
                    self.add(item)
        self.todo = self.met = self.found = None
        self.paths.update(self.shared)
        return 0

    cdef inline int add_name(self, PyObject* name) except -1:
        """Add a key. All rows have the same ones, so the recent ones are not read again."""
        cdef size_t at = (<size_t>name >> 4) % NAMES
        if type(<object>name) is not str:
            return self.add(name)
        if self.names[at] != name:
            self.names[at], self.sums_of_names[at] = name, of_atom(<object>name, 0)
        self.sum = mixed(self.sum, self.sums_of_names[at])
        return 0

    cdef int add(self, PyObject* address) except -1:
        cdef bint is_shared = Py_REFCNT(address) > 1    # before this function adds a reference
        item = <object>address
        cdef uint64_t atom = of_atom(item, 0)
        cdef Form form = OTHER if atom else self.form(item)
        if form == NUMBER:
            atom = of_atom(item.tobytes(), 0)
        self.sum = mixed(self.sum, atom)
        if form == NUMBER or not atom:
            self.identity = mixed(self.identity, <size_t>Py_TYPE(item) + 3 * <size_t>address * (not atom))
        if atom or type(item) is float:
            return 0
        if is_shared := is_shared or has_weak_references(address):
            if <size_t>address in self.met:
                return 0
            self.met.add(<size_t>address)
        if not is_record(item, form) or (is_shared and <size_t>address in self.known):
            self.others.append(item)
            return 0
        if form == ARRAY:
            self.sum = mixed(self.sum, of_atom(item.tobytes(), 0))
            self.identity = mixed(self.identity, hash((item.shape, item.dtype.str)))
        else:
            self.todo.append(item)
        if form != TUPLE:
            if is_shared:
                self.shared[<size_t>address] = f"{self.path}#{self.count}"
            if self.found is not None:
                self.found.append(item)
            self.count += 1
        return 0

    cdef Form form(self, value) except *:
        """Return the form of a value. An object with slots is no record."""
        if type(value) is not self.last_class:
            self.last_class, self.last_form = type(value), form_of(value, self.form_of_class)
            if self.last_form == OBJECT and hasattr(type(value), "__slots__"):
                self.last_form = OTHER
        return self.last_form


cdef bint is_record(value, Form form) except -1:
    if form == ARRAY:
        return (cnp.PyArray_BASE(value) == NULL and cnp.PyArray_IS_C_CONTIGUOUS(value) and cnp.PyArray_ISNUMBER(value)
                and cnp.PyArray_NBYTES(value) <= RECORD_BYTES)
    return form == OBJECT or form == TUPLE or type(value) is dict or type(value) is list

"""Tell whether objects have changed, quickly enough for each snapshot. `state.watching.watch` chooses the checks.

A *check* is either a `Seen`, or a function that returns True while its object is as it was.
"""

cimport cython
cimport numpy as cnp
from cpython.buffer cimport PyBUF_READ
from cpython.exc cimport PyErr_CheckSignals
from cpython.memoryview cimport PyMemoryView_FromMemory
from libc.stdint cimport uint64_t

from taskgraph._native.state.objects cimport mixed, of_atom
from taskgraph._native.state.records cimport ARRAY, DICT, NUMBER, OBJECT, OTHER, TUPLE, Form, form_of
from taskgraph._native.state.generators cimport current_turn

from math import gcd

import numpy as np
from xxhash import xxh3_128, xxh3_128_intdigest

from taskgraph._native.state.objects import Seen, may_have_changed

cnp.import_array()

cdef enum:
    REMEMBERED = 1 << 16    # the hash of this many bytes is computed once in a turn, however many tasks hold them
    CHUNK = 1 << 20         # bytes that are hashed without a look for signals
    VAST = 1 << 28          # a view of more bytes is read through its memory, if that is much smaller
    RECORD_BYTES = 1024     # of an array within a record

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
    digest
        The hash of its bytes, if that is known.
    """
    cdef cnp.ndarray array
    cdef object dtype
    cdef tuple shape
    cdef void* memory
    cdef readonly object digest

    def __init__(self, cnp.ndarray array not None, bint by_content=True, digest=None):
        self.array, self.dtype, self.shape = array, array.descr, (<object>array).shape
        self.memory = cnp.PyArray_DATA(array)
        self.digest = digest or hash_memory(array) if by_content else None

    def __call__(self):
        cdef int axis
        if cnp.PyArray_NDIM(self.array) != len(self.shape):
            return False
        for axis in range(len(self.shape)):
            if cnp.PyArray_DIM(self.array, axis) != <Py_ssize_t>self.shape[axis]:
                return False
        if self.array.descr is not self.dtype and self.array.descr != self.dtype:
            return False
        if self.digest is None:
            return cnp.PyArray_DATA(self.array) == self.memory
        return hash_once(self.array) == self.digest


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


def records_in(container, known, form_of_class):
    """Find the plain data within a long list or dictionary (see `state.objects.records`), without a path for each.

    Parameters
    ----------
    known
        The ids of the objects that count as no records.

    Returns
    -------
    records : list
        The lists, dictionaries, plain objects and small arrays, in the same order in each process.
    seens : list
        A `Seen` for the container and for each record.
    others : list
        The other objects that these refer to, except for atoms.
    digest : int
        A checksum of the records.
    """
    cdef list records = [], seens = [], others = [], todo = [container]
    cdef set met = {<size_t><void*>container}
    cdef uint64_t digest = 1, atom
    cdef Form form
    for holder in todo:     # the list grows
        form = form_of(holder, form_of_class)
        if form != TUPLE:
            seens.append(Seen(holder))
        items = holder.__dict__ if form == OBJECT else holder
        digest = mixed(digest, len(items))
        for item in [*items, *items.values()] if form == DICT or form == OBJECT else items:
            atom = of_atom(item, 0)
            form = OTHER if atom else form_of(item, form_of_class)
            if form == NUMBER:
                atom = of_atom(item.tobytes(), 0)
            digest = mixed(digest, atom)
            if atom or type(item) is float or <size_t><void*>item in met:
                continue
            met.add(<size_t><void*>item)
            if not is_record(item, form) or <size_t><void*>item in known:
                others.append(item)
                continue
            if form == ARRAY:
                seens.append(Seen(item, item.copy()))
                digest = mixed(digest, of_atom(item.tobytes(), 0))
            else:
                todo.append(item)
            if form != TUPLE:
                records.append(item)
    return records, seens, others, digest


cdef bint is_record(value, Form form) except -1:
    if form == ARRAY:
        return (cnp.PyArray_BASE(value) == NULL and cnp.PyArray_IS_C_CONTIGUOUS(value) and cnp.PyArray_ISNUMBER(value)
                and cnp.PyArray_NBYTES(value) <= RECORD_BYTES)
    if form == OBJECT:
        return not hasattr(type(value), "__slots__")
    return form == TUPLE or type(value) is dict or type(value) is list

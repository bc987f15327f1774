"""Keep the layout of sets, which decides the order of their elements and what `pop` returns.

A set is a table of slots. Where an element lies depends on its hash, and on the elements that were there before it. The
structure of a set is the same in Python 3.10 to 3.14.
"""

from cpython.mem cimport PyMem_Calloc, PyMem_Free
from cpython.object cimport PyObject
from cpython.ref cimport Py_INCREF
from libc.stdint cimport int64_t, uint64_t

cdef extern from "Python.h":
    enum:
        PySet_MINSIZE
    ctypedef struct setentry:
        PyObject* key
        Py_hash_t hash
    ctypedef struct PySetObject:
        Py_ssize_t fill
        Py_ssize_t used
        Py_ssize_t mask
        setentry* table
        Py_hash_t hash
        Py_ssize_t finger
        setentry* smalltable

cdef enum:
    DELETED = -1            # the hash in a slot whose element was removed
    HEAD = 3                # numbers before the slots: mask, finger, checksum of the hashes


cdef uint64_t mixed(uint64_t total, Py_hash_t hash) noexcept:
    total = (total ^ <uint64_t>hash) * <uint64_t>0x9E3779B97F4A7C15
    return total ^ (total >> 32)


def layout_of(elements):
    """Return the slots of the elements of a set or frozenset, in their order, as bytes for `fill_set`."""
    cdef PySetObject* table = <PySetObject*><PyObject*>elements
    cdef Py_ssize_t slot, at = HEAD
    cdef uint64_t total = 0
    cdef bytes found = bytes(8 * (HEAD + table.fill))
    cdef int64_t* numbers = <int64_t*><char*>found
    for slot in range(table.mask + 1):
        if table.table[slot].key == NULL:
            continue
        if table.table[slot].hash == DELETED:
            numbers[at] = -1 - slot
        else:
            numbers[at] = slot
            total = mixed(total, table.table[slot].hash)
        at += 1
    numbers[0], numbers[1], numbers[2] = table.mask, table.finger, <int64_t>total
    return found


def fill_set(elements, list values, bytes layout):
    """Put values into an empty set or frozenset, as they lay in the set that `layout_of` has seen.

    If their hashes differ from what they were, as those of text do in another process, they come in any order.
    """
    if not restore(elements, values, layout):
        others = set(values)
        restore(elements, list(others), layout_of(others))


cdef bint restore(elements, list values, bytes layout) except -1:
    """Fill an empty set. Return False if a hash has changed. Then the set is still empty."""
    cdef PySetObject* table = <PySetObject*><PyObject*>elements
    cdef int64_t* numbers = <int64_t*><char*>layout
    cdef Py_ssize_t fill = len(layout) // 8 - HEAD, at, slot, used = 0
    cdef uint64_t total = 0
    cdef list hashes = [hash(value) for value in values]
    for value in hashes:
        total = mixed(total, value)
    if <int64_t>total != numbers[2]:
        return False
    cdef set sample = {0}
    sample.discard(0)
    cdef PyObject* deleted = NULL       # what CPython puts into the slot of a removed element
    for slot in range(PySet_MINSIZE):
        if (<PySetObject*><PyObject*>sample).table[slot].key != NULL:
            deleted = (<PySetObject*><PyObject*>sample).table[slot].key
    cdef setentry* slots = table.smalltable
    if numbers[0] + 1 > PySet_MINSIZE:
        slots = <setentry*>PyMem_Calloc(numbers[0] + 1, sizeof(setentry))
        if slots == NULL:
            raise MemoryError
    if table.table != table.smalltable:
        PyMem_Free(table.table)
    for slot in range(PySet_MINSIZE):
        table.smalltable[slot].key, table.smalltable[slot].hash = NULL, 0
    for at in range(HEAD, HEAD + fill):
        slot = numbers[at]
        if slot < 0:
            slots[-1 - slot].key, slots[-1 - slot].hash = deleted, DELETED
            continue
        value = values[used]
        Py_INCREF(value)
        slots[slot].key, slots[slot].hash = <PyObject*>value, hashes[used]
        used += 1
    table.table, table.mask, table.finger = slots, numbers[0], numbers[1]
    table.fill, table.used, table.hash = fill, used, -1
    return True

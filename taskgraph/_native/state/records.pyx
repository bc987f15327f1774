"""Handle a long container of records, such as the rows of a log, without a call of Python for each of them.

`taskgraph.state.objects.records` says what a record is.
"""

cimport cython
cimport numpy as cnp
from cpython.dict cimport PyDict_Next
from cpython.list cimport PyList_GET_ITEM
from cpython.long cimport PyLong_AsLongLongAndOverflow
from cpython.object cimport PyObject
from cpython.tuple cimport PyTuple_GET_ITEM, PyTuple_GET_SIZE
from libc.stdint cimport uint64_t
from libc.string cimport memset

from taskgraph._native.state.objects cimport mixed, of_atom, of_text

cdef extern from "Python.h":
    Py_ssize_t Py_REFCNT(PyObject*)

cnp.import_array()

cdef enum:
    DEPTH = 8               # of the containers within a record
    RECENT = 61
    LONG_TUPLE = 64         # a tuple is read each time it occurs, so all records might share a long one

cdef enum:
    NAN = 16                # what stands in a checksum for a value that adds no content of its own
    MET_BEFORE
    HANDED_ON


@cython.final
cdef class RecordSums:
    """Computes the checksums of one walk over a state. Checkpoints store them, so they must never change.

    A checksum covers the numbers and the text in the records, their structure, and which objects occur twice. It does
    not cover the elements of arrays. Whatever else a record contains is handed back to the walk.

    Parameters
    ----------
    form_of_class, attributes_of, label_of, checksum_of_other
        Return the `Form` of a class, the attributes of an object, the label of a dictionary's item given its key and
        its position, and a checksum of any other value, or 0 if it is no atom.
    left_out, excluded
        The classes of objects that are no part of a record, and tables with the ids of others.
    lowest_address
        Greater integers are handed back too, since they may be addresses.

    Attributes
    ----------
    arrays
        The ids of the arrays that were handed back.
    """

    cdef object form_of_class, attributes_of, label_of, checksum_of_other
    cdef tuple left_out, excluded
    cdef long long lowest_address
    cdef readonly set arrays
    cdef dict seen
    cdef list labels, rest

    def __init__(
        self, form_of_class, attributes_of, label_of, checksum_of_other, tuple left_out, excluded,
        long long lowest_address,
    ):
        self.form_of_class, self.attributes_of, self.label_of = form_of_class, attributes_of, label_of
        self.checksum_of_other, self.lowest_address = checksum_of_other, lowest_address
        self.left_out, self.excluded = left_out, tuple([ids for ids in excluded if ids])
        self.arrays = set()

    def checksum(self, container, dict seen):
        """Return the checksum of a list, deque or dict, and the values that it hands back, each with its label.

        `seen` has the objects that the walk has met, by id, and gets those that the checksum covers.
        """
        self.seen, self.labels, self.rest = seen, [], []
        container = container.copy()    # another thread may add an item meanwhile
        try:
            if type(container) is list:
                found = self.of_rows(container)
            else:
                found = self.of_dict(container, DICT, 0) if type(container) is dict else self.of_items(container, 0)
            return found, list(zip(self.labels, self.rest))
        finally:
            self.seen = self.labels = self.rest = None

    cdef uint64_t of_rows(self, list copy) except 0:
        """Return `of_items` of the copy of a list. A dictionary that only these two hold cannot be met again."""
        cdef uint64_t hash = LIST
        cdef Py_ssize_t at, first
        cdef bint is_alone
        for at in range(len(copy)):
            first, is_alone = len(self.rest), Py_REFCNT(PyList_GET_ITEM(copy, at)) == 2
            item = copy[at]
            is_alone = is_alone and type(item) is dict
            hash = mixed(hash, self.of_dict(item, DICT, 1) if is_alone else self.of_value(item, 0))
            if len(self.rest) > first:
                self.prefix(first, f"[{at}]")
        return hash

    cdef uint64_t of_items(self, object items, int depth) except 0:
        cdef uint64_t hash = LIST
        cdef Py_ssize_t at = 0, first
        for item in items:
            first = len(self.rest)
            hash = mixed(hash, self.of_value(item, depth))
            if len(self.rest) > first:
                self.prefix(first, f"[{at}]")
            at += 1
        return hash

    cdef uint64_t of_dict(self, dict items, Form form, int depth) except 0:
        cdef uint64_t hash = form
        cdef Py_ssize_t at = 0, first
        for key, item in items.items():
            hash = mixed(hash, self.of_key(key))
            first = len(self.rest)
            hash = mixed(hash, self.of_value(item, depth))
            if len(self.rest) > first:
                self.prefix(first, self.label_of(key, at) if form == DICT else f".{key}")
            at += 1
        return hash

    cdef uint64_t of_key(self, object key) except? 0:
        """Return a checksum of a key. No walk follows a key that is an object."""
        cdef uint64_t hash = TUPLE
        if type(key) is str:
            return of_text(key)
        if type(key) is int or form_of(key, self.form_of_class) == NUMBER:
            return self.of_value(key, 0)
        if not isinstance(key, tuple):
            return of_atom(key, 0) or self.checksum_of_other(key)
        for part in tuple.__iter__(key):
            hash = mixed(hash, self.of_key(part))
        return hash

    cdef uint64_t of_value(self, object value, int depth) except? 0:
        cdef object cls = type(value)
        cdef uint64_t[2] words
        cdef int overflow = 0
        if cls is float:
            return of_atom(value, 0) or NAN
        if cls is str:
            return of_text(value)
        if cls is int and PyLong_AsLongLongAndOverflow(value, &overflow) > self.lowest_address:
            self.hand_on(value)
        if cls is int or cls is bool or value is None:
            return of_atom(value, 0)

        cdef Form form = form_of(value, self.form_of_class)
        if form == NUMBER:
            words[0] = words[1] = 0
            PyArray_ScalarAsCtype(value, words)
            dtype = cnp.PyArray_DescrFromScalar(value)
            return mixed(mixed(256 * dtype.itemsize + dtype.kind, words[0]), words[1])
        if form == OTHER:
            return mixed(self.hand_on(value), of_atom(value, 0) or self.checksum_of_other(value))
        if form != TUPLE:
            return self.of_mutable(value, form, depth)

        # Whether two equal tuples are one object may differ after a restore, so a tuple never counts as met before.
        if depth == DEPTH or PyTuple_GET_SIZE(value) >= LONG_TUPLE:
            return mixed(self.hand_on(value), of_atom(value, 0))
        return mixed(TUPLE, self.of_items(value if cls is tuple else tuple.__iter__(value), depth + 1))

    cdef uint64_t of_mutable(self, object value, Form form, int depth) except? 0:
        cdef object number = <size_t><void*>value
        cdef bint is_excluded = form == OBJECT and issubclass(type(value), self.left_out)
        if number in self.seen or (form == ARRAY and number in self.arrays):
            return MET_BEFORE
        for ids in self.excluded:
            is_excluded |= number in ids

        if form == ARRAY:
            # A view of foreign memory is restored as an array of its own, so both have to count as the same.
            if is_excluded or cnp.PyArray_BASE(value) != NULL or (<cnp.ndarray>value).descr.hasobject:
                self.arrays.add(number)
                self.hand_on(value)
            else:
                self.seen[number] = value
            return ARRAY
        if is_excluded or depth == DEPTH:
            return self.hand_on(value)

        self.seen[number] = value
        if form == LIST:
            return self.of_items(value, depth + 1)
        if form == DICT:
            return self.of_dict(value, DICT, depth + 1)
        return self.of_object(value, depth + 1)

    cdef uint64_t of_object(self, object value, int depth) except 0:
        """Return a checksum of attributes. As outside of records, the class counts only if they include no atom."""
        cdef dict attributes = self.attributes_of(value)
        cdef uint64_t hash = self.of_dict(attributes, OBJECT, depth)
        for part in attributes.values():
            if part is None or isinstance(part, (float, int, str, cnp.generic)):
                return hash
        return mixed(hash, of_text(type(value).__name__))

    cdef uint64_t hand_on(self, object value) except 0:
        self.labels.append("")
        self.rest.append(value)
        return HANDED_ON

    cdef int prefix(self, Py_ssize_t first, str label) except -1:
        """Put a label before those of the latest values that were handed back. Most records need no path at all."""
        cdef Py_ssize_t at
        for at in range(first, len(self.labels)):
            self.labels[at] = label + self.labels[at]
        return 0


@cython.final
@cython.internal
cdef class Texts:
    """The shared texts of a run. Each row has the same keys, so the recent ones are not looked up again."""
    cdef dict by_id
    cdef PyObject* recent[RECENT]
    cdef bint has_numbers       # of the further types

    cdef int clear(self) except -1:
        self.by_id, self.has_numbers = {}, False
        memset(self.recent, 0, sizeof(self.recent))
        return 0


cdef bint is_private(PyObject* address, Py_ssize_t references, numbers, Texts texts, int depth) except -1:
    """Return whether a value is plain data, and nothing else refers to a part of it, except to what joins `texts`."""
    cdef Py_ssize_t at = 0
    cdef PyObject* key
    cdef PyObject* item
    cdef bint is_shared = Py_REFCNT(address) > references       # before this function adds a reference
    cdef object value = <object>address, cls = type(value)
    if cls is int or cls is bool or value is None:
        return True
    if cls is str:
        if is_shared and texts.recent[(<size_t>address >> 4) % RECENT] != address:
            texts.recent[(<size_t>address >> 4) % RECENT] = address
            texts.by_id[<size_t>address] = value
        return True
    if cls is not dict and cls is not list and cls is not tuple:
        texts.has_numbers |= cls is not float
        # Containers find NaN only by its identity.
        return (cls is float or cls in numbers) and not (is_shared and value != value)
    if is_shared or depth == DEPTH:
        return cls is tuple and not value
    if cls is dict:
        while PyDict_Next(value, &at, &key, &item):
            if not (is_private(key, 1, numbers, texts, depth + 1) and is_private(item, 1, numbers, texts, depth + 1)):
                return False
        return True
    for at in range(len(value)):
        item = PyList_GET_ITEM(value, at) if cls is list else PyTuple_GET_ITEM(value, at)
        if not is_private(item, 1, numbers, texts, depth + 1):
            return False
    return True


def private_runs(list items, Py_ssize_t first, Py_ssize_t stop, Py_ssize_t references, numbers, Py_ssize_t shortest):
    """Return each run of items that can be pickled apart from all other objects: its start, its end, and its texts.

    A fourth item says whether it may have any of the `numbers`.

    These are trees of lists, tuples and dictionaries whose leaves are numbers or text. Their reference counts prove
    that no other part of a state leads into them, so no pickler's memo has to know them. The exception are the
    returned texts, to which something else may refer too.

    Parameters
    ----------
    first, stop
        The range of the list to search.
    references
        How many references an item has that only the list leads to.
    numbers
        The further types of numbers.
    shortest
        Shorter runs are left out.
    """
    cdef Py_ssize_t at, start = first
    cdef list runs = []
    cdef Texts texts = Texts()
    texts.clear()
    for at in range(first, stop + 1):
        if at >= min(stop, len(items)) or not is_private(PyList_GET_ITEM(items, at), references, numbers, texts, 0):
            if at - start >= shortest:
                runs.append((start, at, list(texts.by_id.values()), texts.has_numbers))
            start = at + 1
            if texts.by_id or texts.has_numbers:
                texts.clear()
    return runs

"""Write the table of a checkpoint as JSON (`taskgraph.core.checkpoints.values`), without a call of Python per record.

The writer visits the values breadth first, so that those near a variable get their nodes before it reaches its limit.
It describes records (dicts, lists, tuples and plain objects) by itself, and asks its subclass about any other value
(`taskgraph.state.saving.table`).
"""

cimport cython
cimport numpy as cnp
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_Resize
from cpython.float cimport PyFloat_AS_DOUBLE
from cpython.long cimport PyLong_AsLongLongAndOverflow
from libc.math cimport signbit
from libc.stdint cimport uint64_t
from libc.string cimport memcpy, memset, strlen

from taskgraph._native.state.records cimport (
    ARRAY, DICT, LIST, NUMBER, OBJECT, OTHER, TUPLE, Form, PyArray_ScalarAsCtype, form_of,
)

from json import JSONEncoder
from json.encoder import encode_basestring_ascii

import numpy as np

from taskgraph._native.state.rows import stretches

cdef extern from "Python.h":
    const char* PyUnicode_AsUTF8AndSize(object, Py_ssize_t*) except NULL
    bint PyUnicode_IS_ASCII(object)
    void* PyUnicode_DATA(object)

cdef extern from *:
    ctypedef unsigned long long uint128_t "__uint128_t"

cnp.import_array()

cdef enum:
    DEPTH = 8               # deeper values are left to the subclass, which limits the length of a path
    SHORTEST_SECRET = 8     # a shorter text is not worth a lookup
    SHORT_ROW = 32          # counts as one node: it is written in less time than it takes to leave it out
    ALIGNMENT = 16          # of small arrays
    MOST_DIGITS = 20        # of an integer of 64 bits
    MOST_DECIMALS = 32      # 2**53 * 5**32 < 2**128

cdef object encode = JSONEncoder(separators=(",", ":")).encode

cdef bytes _pairs = b"".join([b"%02d" % number for number in range(100)])
cdef const char* PAIRS = _pairs

cdef uint128_t[MOST_DECIMALS + 1] POWERS_OF_FIVE
POWERS_OF_FIVE[0] = 1
for _power in range(MOST_DECIMALS):
    POWERS_OF_FIVE[_power + 1] = 5 * POWERS_OF_FIVE[_power]


@cython.final
@cython.internal
cdef class Buffer:
    """Bytes that grow at their end."""

    cdef bytearray memory
    cdef char* data
    cdef Py_ssize_t size, capacity

    def __init__(self):
        self.memory = bytearray()
        self.data = PyByteArray_AS_STRING(self.memory)

    cdef inline char* extend(self, Py_ssize_t count) except NULL:
        """Add some bytes, and return where they are."""
        if self.size + count > self.capacity:
            self.grow(2 * (self.size + count))      # a call of its own, so that the compiler inlines the rest
        self.size += count
        return self.data + self.size - count

    cdef int grow(self, Py_ssize_t capacity) except -1:
        PyByteArray_Resize(self.memory, capacity)
        self.data, self.capacity = PyByteArray_AS_STRING(self.memory), capacity
        return 0

    cdef inline int add(self, const char* text) except -1:
        memcpy(self.extend(strlen(text)), text, strlen(text))
        return 0

    cdef int add_text(self, str text) except -1:
        cdef Py_ssize_t count
        cdef const char* data = PyUnicode_AsUTF8AndSize(text, &count)
        memcpy(self.extend(count), data, count)
        return 0

    cdef int add_quoted(self, str text) except -1:
        if not PyUnicode_IS_ASCII(text):
            return self.add_text(encode_basestring_ascii(text))
        cdef Py_ssize_t at, count = len(text)
        cdef const char* letters = <const char*>PyUnicode_DATA(text)
        cdef char* to = self.extend(count + 2)
        for at in range(count):
            if not 32 <= letters[at] < 127 or letters[at] == ord('"') or letters[at] == ord("\\"):
                self.size -= count + 2
                return self.add_text(encode_basestring_ascii(text))
            to[at + 1] = letters[at]
        to[0] = to[count + 1] = ord('"')
        return 0

    @cython.cdivision(True)
    cdef int add_integer(self, long long value) except -1:
        cdef char[2 * MOST_DIGITS] digits       # twice as many, so that a copy of a fixed length stays within them
        cdef int first = MOST_DIGITS
        cdef uint64_t rest = -<uint64_t>value if value < 0 else <uint64_t>value
        while rest >= 10_000:                   # each division waits for the one before
            first -= 4
            memcpy(digits + first, PAIRS + 2 * (rest % 10_000 // 100), 2)
            memcpy(digits + first + 2, PAIRS + 2 * (rest % 10_000 % 100), 2)
            rest //= 10_000
        while rest or first == MOST_DIGITS:
            first -= 1
            digits[first] = ord("0") + rest % 10
            rest //= 10
        if value < 0:
            self.add(b"-")
        memcpy(self.extend(MOST_DIGITS), digits + first, MOST_DIGITS)
        self.size -= first
        return 0

    cdef int add_float(self, double value) except -1:
        """Add a number that is read as the same float.

        `repr` searches for the shortest such text, which takes many times as long as all else here. Any text will do
        that is closer than 2**-54 of the value, and its first 18 digits are. For most magnitudes they follow from one
        product of integers: ``m * 2**e * 10**k`` is ``m * 5**k``, shifted by ``e + k`` bits.
        """
        cdef int exponent, decimals
        if not 1e-14 < abs(value) < 1e14:
            return self.add_text(encode(value)) if value or signbit(value) else self.add(b"0.0")
        cdef uint64_t bits = 0, one = 1
        memcpy(&bits, &value, sizeof(bits))
        cdef uint128_t product = bits & ((one << 52) - 1) | one << 52
        exponent = <int>(bits >> 52 & 0x7FF) - 1022     # as `frexp` gives it
        decimals = 117 - <int>(100 + (exponent - 1) * 0.30102999566398120)      # 17 - floor(log10(2**(exponent - 1)))
        product *= POWERS_OF_FIVE[decimals]
        exponent += decimals - 53
        cdef long long digits = <long long>(product << exponent if exponent > 0 else product >> -exponent)
        self.add_integer(-digits if value < 0 else digits)
        self.add(b"e-")
        return self.add_integer(decimals)

    cdef bytes content(self):
        return self.data[:self.size]


@cython.final
@cython.internal
cdef class Place:
    """A value that is no plain number or text, and where it lies. Few need their path, so it is made on demand."""

    cdef object value, key
    cdef Place parent
    cdef Py_ssize_t at
    cdef int depth
    cdef Form form              # OTHER: `node` describes the value
    cdef object node
    cdef list parts             # plain values, places and written rows; in a dict or an object, each follows its key


class _Rows(dict):
    """The node of a stretch, without the number of its part."""


cdef class TableWriter:
    """The base class of what makes a table.

    Parameters
    ----------
    form_of_class, attributes_of
        As for `RecordSums`.
    scratch : set
        The ids of objects that only the subclass can describe.
    most_nodes
        The largest number of nodes for one variable.
    long_list, large
        Lists of at least `long_list` items, and arrays of at least `large` bytes, are left to the subclass.
    """

    cdef object form_of_class, attributes_of
    cdef set scratch
    cdef Py_ssize_t most_nodes, long_list, large, room
    cdef list todo
    cdef dict seen, variables
    cdef Place current
    cdef Buffer text, small
    cdef Py_ssize_t small_part
    cdef object dtype           # the latest one that was written, with its text
    cdef str dtype_text

    def __init__(self, form_of_class, attributes_of, scratch, *, most_nodes, long_list, large):
        self.form_of_class, self.attributes_of, self.scratch = form_of_class, attributes_of, scratch
        self.most_nodes, self.long_list, self.large = most_nodes, long_list, large
        self.seen, self.variables, self.todo = {}, {}, []
        self.text, self.small = Buffer(), Buffer()

    def add_variable(self, str name, value):
        """Visit a variable, and what it leads to."""
        cdef Py_ssize_t at = 0
        self.room, self.current = self.most_nodes, None
        self.variables[name] = self.part(value, name, 0)
        while at < len(self.todo):
            self.visit(self.todo[at])
            at += 1
        self.todo.clear()

    def written(self, Py_ssize_t small_part):
        """Return the table and the bytes of the small arrays, given the index of the part that these will be."""
        self.small_part = small_part
        self.text.add(b"{")
        for at, (name, part) in enumerate(self.variables.items()):
            self.text.add_text(f"{',' if at else ''}{encode(name)}:")
            self.write(part)
        self.text.add(b"}")
        self.seen.clear()
        return self.text.content(), self.small.content()

    # ---- for the subclass, about the value that it is describing ----

    def earlier_path(self, str path, value):
        """Return the path at which an object has occurred already. None: this path is its first."""
        cdef Place place = Place.__new__(Place)
        place.value, place.key = value, path
        earlier = self.seen.setdefault(<size_t><void*>value, place)
        return None if earlier is place else self.path_of(earlier)

    def fits(self, Py_ssize_t count):
        """Take the room for some nodes. Return False if there is not enough."""
        if count > self.room:
            return False
        self.room -= count
        return True

    def open(self, Form form, items):
        """Make `items` (values, or pairs of key and value) the children of the current node. Ask `fits` first."""
        self.fill(self.current, form, items)

    def add_small(self, bytes data):
        """Add the bytes of a small array, and return their offset."""
        memcpy(self.reserve(len(data)), <const char*>data, len(data))
        return self.small.size - aligned(len(data))

    # ---- visiting ----

    cdef object part(self, object value, object key, Py_ssize_t at):
        """Return a value of the current container if it can be written as it is, and otherwise its new place."""
        if self.is_plain(value):
            return value
        cdef Place place = Place.__new__(Place)
        place.value, place.key, place.at, place.parent = value, key, at, self.current
        place.depth = 0 if self.current is None else self.current.depth + 1
        self.todo.append(place)
        return place

    cdef bint is_plain(self, object value) except -1:
        cdef object cls = type(value)
        cdef int overflow = 0
        if cls is int:
            PyLong_AsLongLongAndOverflow(value, &overflow)
            return not overflow
        if cls is str:
            return len(<str>value) < SHORTEST_SECRET or <size_t><void*>value not in self.scratch
        return cls is float or cls is bool or value is None

    cdef bint add_row(self, object row) except -1:
        """Write a dictionary or a tuple of plain values at once, since it needs no place. False for all others."""
        if not (type(row) is dict or type(row) is tuple) or self.current.depth + 1 >= DEPTH:
            return False
        cdef Py_ssize_t room = len(row) if len(row) > SHORT_ROW else 0
        if room > self.room or <size_t><void*>row in self.scratch:
            return False
        cdef Py_ssize_t before = self.text.size
        if before:
            self.text.add(b",")
        if self.write_tuple(row) if type(row) is tuple else self.write_dict(row):
            self.room -= room
            return True
        self.text.size = before
        return False

    cdef int take_rows(self, list parts) except -1:
        """Move the rows that `add_row` has written into the parts of their container."""
        if self.text.size:
            parts.append(self.text.content())
            self.text.size = 0
        return 0

    cdef int visit(self, Place place) except -1:
        cdef object value = place.value, items = value, number
        cdef Form form = form_of(value, self.form_of_class)
        self.current = place
        if form == NUMBER:
            place.form = NUMBER
            return 0
        if form == OBJECT:
            items = self.attributes_of(value)
        if self.is_simple(items, form) and place.depth < DEPTH:
            number = <size_t><void*>value
            if number not in self.scratch and self.seen.setdefault(number, place) is place:
                if form == ARRAY:
                    place.form = ARRAY
                    return 0
                self.room -= len(items)
                return self.fill(place, form, items)
        node = self.describe(self.path_of(place), value)
        if place.parts is None:
            place.node = node
        return 0

    cdef bint is_simple(self, object items, Form form) except -1:
        """Return whether the subclass would do no more with a value than to open it, or to copy a small array."""
        if form == ARRAY:
            is_numeric = cnp.PyArray_ISNUMBER(items) or cnp.PyArray_ISBOOL(items)
            return is_numeric and cnp.PyArray_IS_C_CONTIGUOUS(items) and cnp.PyArray_NBYTES(items) < self.large
        if form == OTHER or len(items) > self.room:
            return False
        return len(items) < self.long_list if form == LIST else len(items) > 0 or form != OBJECT

    cdef int fill(self, Place place, Form form, object items) except -1:
        cdef list parts = []
        cdef Py_ssize_t at = 0
        if form == LIST or form == TUPLE:
            is_long = len(items) >= self.long_list
            items = items if type(items) is list else list(items)
            has_rows = form == LIST and is_long and place.depth + 1 < DEPTH
            for start, stop, keys, codes, data in stretches(items, 0, self.scratch) if has_rows else ():
                self.add_items(parts, items, at, start, is_long)
                parts.append(_Rows(rows=stop - start, offset=self.add_small(data), keys=keys, codes=codes))
                at = stop
            self.add_items(parts, items, at, len(items), is_long)
        else:
            for key, item in items.items() if type(items) is dict else items:
                if form == DICT and type(key) is not str:
                    key = self.key_of(key)
                parts.append(key)
                parts.append(self.part(item, key, at))
                at += 1
        place.form, place.parts = form, parts
        return 0

    cdef int add_items(self, list parts, list items, Py_ssize_t start, Py_ssize_t stop, bint is_long) except -1:
        cdef Py_ssize_t at
        for at in range(start, stop):
            if not (is_long and self.add_row(items[at])):
                self.take_rows(parts)
                parts.append(self.part(items[at], None, at))
        return self.take_rows(parts)

    cdef str path_of(self, Place place):
        if place.parent is None:
            return place.key
        if place.parent.form == DICT:
            return self.path_of(place.parent) + self.label_of(place.key, place.at)
        return self.path_of(place.parent) + (f".{place.key}" if place.parent.form == OBJECT else f"[{place.at}]")

    # ---- writing ----

    cdef int write(self, object part) except -1:
        cdef object cls = type(part)
        cdef int overflow = 0
        cdef long long integer
        if cls is float:
            return self.text.add_float(part)
        if cls is str:
            return self.text.add_quoted(part)
        if cls is Place:
            return self.write_place(part)
        if cls is _Rows:
            return self.text.add_text(encode(part | {"array": self.small_part}))
        if cls is bool or part is None:
            return self.text.add(b"null" if part is None else b"true" if part else b"false")
        if cls is int:
            integer = PyLong_AsLongLongAndOverflow(part, &overflow)
            if not overflow:
                return self.text.add_integer(integer)
        return self.text.add_text(encode(part))

    cdef int write_place(self, Place place) except -1:
        cdef Py_ssize_t at
        cdef bint has_keys = place.form == DICT or place.form == OBJECT
        place.parent = None     # which leaves no cycles to the garbage collector
        if place.form == OTHER:
            return self.write(place.node)
        if place.form == NUMBER or place.form == ARRAY:
            return self.write_array(place.value, place.form)
        if has_keys:
            self.text.add(b'{"dict":[' if place.form == DICT else b'{"object":[')
        else:
            self.text.add(b'{"list":[' if place.form == LIST else b'{"tuple":[')
        for at in range(len(place.parts)):
            if has_keys and at % 2 == 0:
                self.text.add(b"],[" if at else b"[")
            elif at:
                self.text.add(b",")
            part = place.parts[at]
            if type(part) is bytes:
                memcpy(self.text.extend(len(<bytes>part)), <const char*><bytes>part, len(<bytes>part))
            else:
                self.write(part)
        self.text.add(b"]]" if has_keys and place.parts else b"]")
        if place.form == OBJECT:
            self.text.add(b',"type":')
            self.write(type(place.value).__name__)
        return self.text.add(b"}")

    cdef bint write_tuple(self, tuple row) except -1:
        """Write a tuple. Return False at the first item that is not plain."""
        cdef bint is_first = True
        self.text.add(b'{"tuple":[')
        for item in row:
            if not self.is_plain(item):
                return False
            if not is_first:
                self.text.add(b",")
            self.write(item)
            is_first = False
        self.text.add(b"]}")
        return True

    cdef bint write_dict(self, dict row) except -1:
        """Write a dictionary. Return False at the first value that is not plain, or key that is no text."""
        cdef bint is_first = True
        self.text.add(b'{"dict":[')
        for key, item in row.items():
            if not (type(key) is str and self.is_plain(item)):
                return False
            if not is_first:
                self.text.add(b",")
            self.text.add(b"[")
            self.text.add_quoted(key)
            self.text.add(b",")
            self.write(item)
            self.text.add(b"]")
            is_first = False
        self.text.add(b"]}")
        return True

    cdef int write_array(self, object value, Form form) except -1:
        cdef int dimensions = cnp.PyArray_NDIM(value) if form == ARRAY else 0
        dtype = value.dtype
        if dtype is not self.dtype:
            self.dtype, self.dtype_text = dtype, dtype.str
        self.text.add(b'{"array":')
        self.text.add_integer(self.small_part)
        self.text.add(b',"offset":')
        self.text.add_integer(self.small.size)
        self.text.add(b',"dtype":"')
        self.text.add_text(self.dtype_text)
        self.text.add(b'","shape":[')
        if form == NUMBER:
            PyArray_ScalarAsCtype(value, self.reserve(ALIGNMENT))
            return self.text.add(b'],"strides":[],"type":"scalar","element":""}')
        memcpy(self.reserve(cnp.PyArray_NBYTES(value)), cnp.PyArray_DATA(value), cnp.PyArray_NBYTES(value))
        self.write_integers(cnp.PyArray_DIMS(value), dimensions)
        self.text.add(b'],"strides":[')
        self.write_integers(cnp.PyArray_STRIDES(value), dimensions)
        return self.text.add(b'],"type":"array","element":""}')

    cdef int write_integers(self, const cnp.npy_intp* values, int count) except -1:
        cdef int at
        for at in range(count):
            if at:
                self.text.add(b",")
            self.text.add_integer(values[at])
        return 0

    cdef char* reserve(self, Py_ssize_t count) except NULL:
        """Return zeroed memory for a small array."""
        return <char*>memset(self.small.extend(aligned(count)), 0, aligned(count))


def as_numbers(values):
    """Return a list as an array if it has only floats, only integers of 64 bits or only `numpy.float64`. Else None."""
    cdef object cls = type(values[0])
    if cls is not float and cls is not int and cls is not np.float64:
        return None
    cdef list items = values if type(values) is list else list(values)
    cdef cnp.ndarray floats = np.empty(0 if cls is int else len(items))
    cdef Py_ssize_t at
    for at in range(len(items) if cls is int else len(floats)):
        value = items[at]
        if type(value) is not cls:
            return None
        if cls is not int:
            (<double*>cnp.PyArray_DATA(floats))[at] = PyFloat_AS_DOUBLE(value)
    if cls is int:
        numbers = np.array(values)
        return numbers if numbers.dtype.kind in "iu" else None      # NumPy makes floats if neither type holds all
    return floats


cdef inline Py_ssize_t aligned(Py_ssize_t count) noexcept:
    return (count + ALIGNMENT - 1) // ALIGNMENT * ALIGNMENT

"""The work of `core.snapshots.log` for each value, which in Python would take half as long as a short epoch."""

from libc.math cimport fabs, floor, frexp, ldexp, log10
from libc.stdint cimport int64_t, uint64_t

from taskgraph._native.clock cimport now_ns

from taskgraph.errors import UsageError
from taskgraph.core.record.bounds import CURVE_POINTS

import reprlib

cdef enum:
    BATCH_ROWS = 128        # a batch of this size stays in the CPU's cache, and triggers no garbage collection

cdef extern from *:
    ctypedef unsigned long long uint128_t "__uint128_t"


cdef class Series:
    """The values that the tasks of one rank log under one name, reduced as `taskgraph.core.record.curves` describes.

    Attributes
    ----------
    sums : dict
        For each interval its first epoch, with the total and the number of the values of that epoch.
    newest : tuple or None
        The same for the newest epoch.
    """

    cdef int shift
    cdef readonly dict sums
    cdef readonly tuple newest

    def __cinit__(self):
        self.sums = {}

    cpdef add(self, epoch, value):
        """Add a value. The tasks of a loop may be at different steps, so the epochs need not ascend."""
        if self.newest is None or epoch > self.newest[0]:
            self.newest = epoch, value, 1
        elif epoch == self.newest[0]:
            self.newest = epoch, self.newest[1] + value, self.newest[2] + 1
        cdef object interval = <int64_t>epoch >> self.shift
        cdef tuple first = self.sums.get(interval)
        if first is None or epoch < first[0]:
            self.sums[interval] = epoch, value, 1
            while len(self.sums) > CURVE_POINTS:
                self.shift += 1
                self.sums = {one[0] >> self.shift: one for one in sorted(self.sums.values(), reverse=True)}
        elif epoch == first[0]:
            self.sums[interval] = epoch, first[1] + value, first[2] + 1

    def rewind(self, epoch):
        """Drop the values from an epoch on, because it is repeated."""
        self.sums = {interval: one for interval, one in self.sums.items() if one[0] < epoch}
        self.newest = None


cdef class RankLogBase:
    """The base class of `RankLog`, which describes the attributes and has `begin_series`."""

    cdef public object file
    cdef public dict series
    cdef public Py_ssize_t room
    cdef public double write_at
    cdef public bint sorts_names

    def is_due(self):
        """Return True if it is time to write."""
        return self.room < 0 or now_ns() / 1e9 >= self.write_at


cdef class TaskLogBase:
    """The base class of `TaskLog`, which has `encode`. Each of its `rows` is an epoch, a name and a value."""

    cdef public RankLogBase rank
    cdef public list rows
    cdef object calls

    def __init__(self, calls):
        self.rows, self.calls = [], calls

    def add(self, epoch, dict numbers not None):
        """Record numbers. See `Context.log`."""
        cdef RankLogBase rank = self.rank
        cdef Series series
        cdef Py_ssize_t at
        if rank is None or not self.calls.is_open:
            raise UsageError("log was called between two epochs or after the last: call it in set_epoch or a processor")
        if len(self.rows) >= BATCH_ROWS and self.rows[len(self.rows) - 1][0] != epoch:
            self.encode()
        for name, given in numbers.items():
            value = float(given) if isinstance(given, float) else as_number(name, given)
            series = rank.series.get(name) or rank.begin_series(name, epoch)
            if series is not None:
                series.add(epoch, value)
            if rank.file is not None:
                at = len(self.rows)
                while rank.sorts_names and at and self.rows[at - 1][0] == epoch and self.rows[at - 1][1] > name:
                    at -= 1
                self.rows.insert(at, (epoch, name, value))
                rank.room -= 1


cdef as_number(name, given):
    """Return a scalar of any library as an `int` or a `float`."""
    try:
        value = given.item() if hasattr(given, "item") else given
        number = value.__float__()  # `float` would also parse a string
    except (AttributeError, TypeError, ValueError, OverflowError, RuntimeError) as error:
        shape = tuple(getattr(given, "shape", ()))
        what = f"an array of shape {shape}" if shape else reprlib.repr(given)
        raise UsageError(f"log({name}=...) was given {what}: pass one real number, such as a mean") from error
    return int(value) if isinstance(value, int) else number


def rows_as_text(list rows not None, task, as_field):
    """Return rows as lines of CSV. `as_field` quotes a name."""
    cdef list pieces = []
    cdef dict middles = {}
    cdef int64_t epoch
    for epoch, name, value in rows:
        middle = middles.get(name) or middles.setdefault(name, f",{task},{as_field(name)},")
        text = (type(value) is float and shortest_decimal(value)) or repr(value)
        pieces.extend((f"{epoch}", middle, text, "\n"))
    return "".join(pieces).encode()


cdef str shortest_decimal(double value):
    """Return the fewest decimals that read back as a value, or None if 128 bits do not suffice to find them.

    `repr` computes with integers of any length, and would take longer than all the rest of logging.
    """
    if not 1e-9 <= fabs(value) < 1e12:
        return None
    cdef int exponent, shift, places = 14 - <int>floor(log10(fabs(value)))
    cdef uint64_t digits, mantissa = <uint64_t>ldexp(frexp(fabs(value), &exponent), 53)
    cdef uint128_t exact, rounded, spacing = 1
    if mantissa == 1ULL << 52:  # below a power of two, floats lie closer together than above
        return None
    for _ in range(places):
        spacing *= 5

    # The value times 10**places is `exact / 2**shift`. Rounding must move it by less than half the spacing of floats,
    # which is so with 17 digits at the latest.
    while True:
        exact, shift = mantissa * spacing, 53 - exponent - places
        digits = <uint64_t>((exact >> (shift - 1)) + 1) >> 1
        rounded = <uint128_t>digits << shift
        if 2 * (rounded - exact if rounded > exact else exact - rounded) < spacing:
            break
        places, spacing = places + 1, spacing * 5
    while places > 1 and digits % 10 == 0:
        places, digits = places - 1, digits // 10

    cdef char text[32]
    cdef int start = 32
    while digits or places >= 0:
        start -= 1
        text[start], digits, places = c"0" + digits % 10, digits // 10, places - 1
        if places == 0:
            start -= 1
            text[start] = c"."
    text[start - 1] = c"-"
    return text[start - (value < 0):32].decode("ascii")

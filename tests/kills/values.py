"""Every kind of value that a channel may carry, and every kind of operation that a reduction may use."""

import operator
import zlib
from collections import Counter, OrderedDict, defaultdict, namedtuple
from dataclasses import dataclass
from decimal import Decimal
from importlib import import_module

import numpy as np

PRIME = 1_000_003
ABSENT = "absent"
"""Stands for ``tg.ABSENT``."""

Point = namedtuple("Point", "position weight")


@dataclass
class Sample:
    label: int
    features: np.ndarray


class Ledger(dict):
    """A subclass of dict that has no default for a missing key."""


def ints(seed, size):
    return np.arange(seed, seed + size * (1 + seed % 7), 1 + seed % 7)


def floats(seed, size):
    """Return numbers whose sum is rounded differently in each order."""
    return ints(seed, size) / (3 + seed % 11)


def matrix(seed, size):
    return floats(seed, 4 * (size // 4 + 2)).reshape(4, -1)


def sparse(seed, size):
    return import_module("scipy.sparse").csr_array(np.maximum(ints(seed, 2 * size) % 5 - 2.0, 0).reshape(2, -1))


NUMERIC = {
    "int": lambda seed, size: seed,
    "float": lambda seed, size: seed / 7,
    "float32 scalar": lambda seed, size: np.float32(seed / 7),
    "float64 scalar": lambda seed, size: np.float64(seed / 7),
    "int64 scalar": lambda seed, size: np.int64(seed),
    "ints": ints,
    "floats": floats,
    "float32": lambda seed, size: floats(seed, size).astype(np.float32),
    "int8": lambda seed, size: ints(seed, 8 * size + 1).astype(np.int8),
    "flags": lambda seed, size: ints(seed, 8 * size) % 5 == 0,
    "big-endian": lambda seed, size: floats(seed, size).astype(">f8"),
    "no axes": lambda seed, size: np.array(seed / 7),
    "empty": lambda seed, size: np.empty((0, 3)),
    "matrix": matrix,
    "many axes": lambda seed, size: floats(seed, 2 * size).reshape(2, 1, 1, 1, 1, 1, 1, 1, 1, size),
    "Fortran": lambda seed, size: np.asfortranarray(matrix(seed, size)),
    "rows of Fortran": lambda seed, size: np.asfortranarray(matrix(seed, size))[1:],
    "strided": lambda seed, size: floats(seed, 2 * size)[::2],
    "reversed": lambda seed, size: ints(seed, size)[::-1],
    "layers": lambda seed, size: {"w": matrix(seed, size), "b": floats(seed, 2), "n": ints(seed, size), "loss": seed},
    "uneven layers": lambda seed, size: (floats(seed, size), ints(seed, 2), ints(seed, 2) % 3 == 0, np.bool_(seed % 2)),
    "many layers": lambda seed, size: [floats(seed + layer, 1 + size // 8) for layer in range(8)],
    "ordered layers": lambda seed, size: OrderedDict(w=np.asfortranarray(matrix(seed, size)), b=np.float32(seed)),
    "one array twice": lambda seed, size: [floats(seed, size)] * 2,
    "named tuple": lambda seed, size: Point(floats(seed, size), seed),
    "pair": lambda seed, size: (seed % 3, seed / 7),
    "nested pairs": lambda seed, size: {"best": [(seed % 3, seed)], "all": (ints(seed, size), 1)},
    "dict subclass": lambda seed, size: Ledger(total=floats(seed, size), count=seed),
}
"""Each of the built-in operations combines these."""

SUMMABLE = {
    "complex": lambda seed, size: floats(seed, size) * (1 + 2j),
    "Decimal": lambda seed, size: Decimal(seed) / 8,
    "Counter": lambda seed, size: Counter({seed % 5: seed, "debt": -1}),
    "defaultdict": lambda seed, size: defaultdict(int, {seed % 3: ints(seed, size)}),
    "durations": lambda seed, size: ints(seed, size).astype("m8[s]"),
}

OTHERS = {
    "None": lambda seed, size: None,
    "text": lambda seed, size: f"{seed:7}é" * size,
    "bytes": lambda seed, size: ints(seed, size).tobytes(),
    "bytearray": lambda seed, size: bytearray(ints(seed, size)),
    "huge int": lambda seed, size: seed << 70,
    "set": lambda seed, size: {seed % 50, seed % 7},
    "object": lambda seed, size: Sample(seed, floats(seed, size)),
    "records": lambda seed, size: ints(seed, 2 * size).view([("id", "i8"), ("position", "i4", 2)]),
    "strings": lambda seed, size: ints(seed, size % 1000).astype("U9"),
    "array of objects": lambda seed, size: np.array([seed, None, "text"], object),
    "masked": lambda seed, size: np.ma.masked_less(ints(seed, size), seed + 1),
    "columns": lambda seed, size: matrix(seed, size)[:, 1:],
    "read-only": lambda seed, size: np.frombuffer(floats(seed, size).tobytes()),
}

OF_LIBRARIES = {
    "scipy.sparse": sparse,
    "pandas": lambda seed, size: import_module("pandas").DataFrame(matrix(seed, size).T),
    "torch": lambda seed, size: import_module("torch").from_numpy(matrix(seed, size)),
}
"""These are numeric too. They are named after their modules, which take long to import."""

KINDS = NUMERIC | SUMMABLE | OTHERS | OF_LIBRARIES | {"absent": lambda seed, size: ABSENT}


def library_of(value):
    return type(value).__module__.partition(".")[0]


def digest(value):
    """Return a checksum of all that has to arrive: types, dtypes, shapes, memory orders, and the bits."""
    if isinstance(value, np.ma.MaskedArray):
        parts = digest(value.data), digest(value.mask)
    elif isinstance(value, np.ndarray) and value.dtype.hasobject:
        parts = value.tolist()
    elif isinstance(value, np.ndarray):
        parts = value.dtype.descr, value.shape, value.flags.fnc, zlib.crc32(value.tobytes())
    elif isinstance(value, dict):
        parts = [(key, digest(item)) for key, item in value.items()]
    elif isinstance(value, list | tuple):
        parts = [digest(item) for item in value]
    elif isinstance(value, Sample):
        parts = digest(vars(value))
    elif library_of(value) in ("scipy", "pandas", "torch"):
        dense = value.toarray() if library_of(value) == "scipy" else value.numpy() if hasattr(value, "numpy") else value
        parts = digest(np.ascontiguousarray(dense))
    elif isinstance(value, bytes | bytearray):
        parts = zlib.crc32(value)
    else:
        parts = sorted(value) if isinstance(value, set) else value
    return zlib.crc32(repr((type(value).__name__, parts)).encode())


def overwrite(value, *, must_own=True):
    """Destroy the contents of a value. If anybody else still uses its memory, their digest will show that."""
    if isinstance(value, np.ndarray):
        if must_own or value.flags.writeable:
            value[...] = np.zeros((), value.dtype)
    elif isinstance(value, dict | list | tuple):
        for item in value.values() if isinstance(value, dict) else value:
            overwrite(item, must_own=must_own)
        if not isinstance(value, tuple):
            value.clear()
    elif isinstance(value, Sample):
        overwrite(value.features)
    elif isinstance(value, set | bytearray):
        value.clear()
    elif library_of(value) == "scipy":
        overwrite(value.data)
    elif library_of(value) == "torch":
        value.zero_()


def fold(left, right):
    """Combine two arrays in the memory of the first. Their order matters."""
    left *= 3
    left += right
    left %= PRIME
    return left


def nest(left, right):
    """Combine any two values, so that the result shows the whole tree."""
    return [left, right]


OPERATIONS = {
    "sum": "sum",
    "max": "max",
    "min": "min",
    "Python's max": max,
    "Python's min": min,
    "fold": fold,
    "nest": nest,
    "union": operator.or_,
}
"""What a program passes as ``op``."""

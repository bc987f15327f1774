"""pandas: tables, and readers of tables in chunks.

Tested with 3.1.
"""

from __future__ import annotations

import warnings
from contextlib import suppress
from importlib import import_module
from typing import Any

import numpy as np
import xxhash

from taskgraph.adapters import Checked, Kind, Numbers, Reduced, declare, declare_package, words
from taskgraph.errors import UsageError

pandas: Any = import_module("pandas")

_ROWS = 1 << 14
"""The number of rows that are skipped at a time, if a reader has no chunk size of its own."""


def columns_of(value: Any) -> dict[str, object]:
    """Return the columns of a data frame, or the values of a series, and its index."""
    columns = {"index": value.index} | (dict(value.items()) if value.ndim == 2 else {"values": value})
    arrays = {str(name): one.to_numpy() for name, one in columns.items()}
    return {name: one.tolist() if one.dtype.hasobject else one for name, one in arrays.items()}


def copy_of_table(table: Any) -> Any:
    """Return a copy with the same blocks. `DataFrame.copy` joins them, and then sums have other last bits."""
    copy = _bare(type(table))
    state = table.__getstate__()
    copy.__setstate__(state | {"_mgr": table._mgr.apply("copy", deep=True), "attrs": dict(table.attrs)})
    return copy


def have_same_data(one: Any, other: Any) -> bool:
    """Return whether two tables consist of equal blocks. If in doubt, they do not."""
    blocks, others = one._mgr.arrays, other._mgr.arrays
    return (
        len(blocks) == len(others)
        and all(left.is_(right) or left.identical(right) for left, right in zip(one.axes, other.axes, strict=True))
        and all(map(_have_same_bytes, blocks, others))
        and one.attrs == other.attrs
    )


def _have_same_bytes(one: Any, other: Any) -> bool:
    if type(one) is not np.ndarray or type(other) is not np.ndarray or one.dtype != other.dtype or one.dtype.hasobject:
        return False
    first, second = (np.ascontiguousarray(array).view(np.uint8) for array in (one, other))
    return first.shape == second.shape and bool(np.array_equal(first, second))


def reduce_table(value: Any) -> Reduced | None:
    """Return how to make a table again with attributes that the program has given it. None: it has none."""
    own = {name: one for name, one in vars(value).items() if name[0] != "_" and name not in value._metadata}
    return (_bare, (type(value),), (value.__getstate__(), own), None, None, _fill) if own else None


def _bare(cls: Any) -> Any:
    return cls.__new__(cls)


def _fill(table: Any, content: tuple[Any, dict[str, object]]) -> None:
    state, own = content
    table.__setstate__(state)
    vars(table).update(own)


def checksum_of_table(table: Any) -> int:
    """Return a checksum of the data, the names and the attributes of a table."""
    found = xxhash.xxh3_64()
    with warnings.catch_warnings(action="ignore"), suppress(Exception):
        found.update(repr(getattr(table, "attrs", None)).encode())
        rows = pandas.util.hash_pandas_object(table)
        found.update(repr(getattr(table, "columns", None)).encode())
        found.update(rows.to_numpy().tobytes() if hasattr(rows, "to_numpy") else rows.tobytes())
    return found.intdigest()


def parts_of_table(table: Any) -> list[object]:
    """Return the labels and the columns of a table or an index. Unlike its blocks, they do not change on a read."""
    if isinstance(table, pandas.RangeIndex):
        return [table.start, table.stop, table.step]
    if isinstance(table, pandas.MultiIndex):
        return [*table.levels, *table.codes]
    labels = [] if isinstance(table, pandas.Index) else [table.attrs, *table.axes]
    columns = table._iter_column_arrays() if table.ndim == 2 else [table._values]
    return [*labels, *map(_storage_of, columns)]


def _storage_of(column: Any) -> object:
    if isinstance(column, np.ndarray):
        return column
    if isinstance(column, pandas.Categorical):
        return column.codes, column.categories
    if hasattr(column, "_mask"):  # the numbers behind missing values are arbitrary
        return column.isna(), column.to_numpy(column.dtype.numpy_dtype, na_value=0)
    stored = [getattr(column, name) for name in ("_ndarray", "_pa_array") if hasattr(column, name)]
    return str(column.dtype), stored or np.asarray(column)


class _Table(Kind):
    """A table outside of the function. Elsewhere it is pickled with what refers to it."""

    levels = 1

    def content(self, value: Any) -> Any:
        return Checked(checksum_of_table(value), copy_of_table(value))

    def has(self, value: Any, content: Any) -> bool:
        return have_same_data(value, content.copy)

    def fill(self, value: Any, content: Any) -> None:
        value.__setstate__(copy_of_table(content.copy).__getstate__())


def skip_rows(reader: Any, rows: int) -> None:
    """Let a new reader of pandas go on after this many rows. It cannot seek, so it reads them again."""
    while reader._currow < rows:
        try:
            reader.get_chunk(min(reader.chunksize or _ROWS, rows - reader._currow))
        except StopIteration:
            raise UsageError(f"a table that {words().the_loop} reads in chunks has fewer rows than before") from None


class _TableToRead(Kind):
    """What ``pandas.read_csv`` returns if it reads in chunks."""

    def content(self, value: Any) -> Any:
        return value._currow

    def fill(self, value: Any, content: Any) -> None:
        skip_rows(value, content)


_NUMBERS = Numbers(checksum_of_table, lambda table: int(np.sum(table.memory_usage())), parts=parts_of_table)

for _name in ("pandas.DataFrame", "pandas.Series"):
    declare(_name, outside=_Table(), reduce=reduce_table, state_dict=columns_of, numbers=_NUMBERS)
declare("pandas.Index", numbers=_NUMBERS)
declare("pandas.io.parsers.readers.TextFileReader", kind=_TableToRead())
declare_package("pandas", restores_in_place=True)

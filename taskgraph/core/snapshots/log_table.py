"""The text format of a log: how names are escaped, and how to read a file that a spreadsheet may have saved."""

from __future__ import annotations

import codecs
import csv
import re
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from typing import TextIO

from taskgraph.ids import Epoch, TaskId

HEADER = b"epoch,task,name,value\n"
Row = tuple[Epoch, TaskId, bytes]
"""The epoch, the task, and the whole line."""

_COLUMNS = HEADER.decode().strip().split(",")
_DELIMITERS = ",;\t|"
_MAX_TITLE_LINES, _MAX_LINE = 20, 1 << 16
_FORMULA = re.compile(r"[' ]*[=+\-@]")
_WHOLE = re.compile(r"([0-9]+)([.,]00?)?")
_GROUPED = re.compile(r"-?[1-9][0-9]{0,2},[0-9]{3}")


class UnreadableLog(ValueError):
    """A file is not a log, or has a row that cannot be understood."""


def field_of(name: str) -> str:
    """Return a name as a CSV field. An apostrophe keeps spreadsheets from evaluating one that looks like a formula."""
    text = f"'{name}" if _FORMULA.match(name) else name
    return '"{}"'.format(text.replace('"', '""')) if "," in text or '"' in text else text


def name_in(cell: str) -> str:
    """Return the name that a cell stands for."""
    return cell.removeprefix("'") if _FORMULA.match(cell) else cell


class LogTable:
    """A log file with any common encoding, delimiter and order of columns. Raises `OSError` and `UnreadableLog`.

    Attributes
    ----------
    has_additions
        Whether the file has a title or extra columns, which would be lost if a job rewrote it.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        with self._open() as file:
            self._delimiter, cells, title = _read_header(file)
        header = _normalized(cells)
        self._is_spaced = all(cell.startswith(" ") for cell in cells[1:])
        self._positions = [header.index(name) for name in _COLUMNS]
        self._width, self._first_line = len(header), len(title) + 1
        has_title = any(line.strip(f"{_DELIMITERS} \n") and not line.startswith("sep=") for line in title)
        self.has_additions = has_title or sum(map(bool, header)) > len(_COLUMNS)

    def __iter__(self) -> Iterator[Row]:
        """Yield the rows in the form in which a job writes them."""
        with self._open() as file:
            _read_header(file)
            reader = csv.reader(file, delimiter=self._delimiter, skipinitialspace=self._is_spaced)
            try:
                yield from (self._row(cells) for cells in reader if "".join(cells).strip())
            except (ValueError, csv.Error) as error:
                raise UnreadableLog(f"line {self._first_line + reader.line_num}: {error}") from None

    def _open(self) -> TextIO:
        with self._path.open("rb") as file:
            is_wide = file.read(2) in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
        if is_wide:
            return self._path.open(encoding="utf-16", errors="replace")
        return self._path.open(encoding="utf-8-sig", errors="surrogateescape")

    def _row(self, cells: list[str]) -> Row:
        if len(cells) <= max(self._positions) or any(cells[self._width :]):
            raise ValueError(f"it has {len(cells)} fields, but the header has {self._width}")
        epoch, task, name, value = [cells[position] for position in self._positions]
        numbers = _whole("epoch", epoch), _whole("task", task)
        return *numbers, f"{numbers[0]},{numbers[1]},{_name(name)},{self._value(value)}\n".encode()

    def _value(self, cell: str) -> str:
        text = cell.strip()
        if self._delimiter != ";" and _GROUPED.fullmatch(text):  # only semicolons imply a decimal comma
            raise ValueError(f"the value {cell!r} is ambiguous: use a decimal point, and no thousands separator")
        text = text.replace(",", ".")
        try:
            float(text)
        except ValueError:
            raise ValueError(f"the value {cell!r} is not a plain number") from None
        return text


def _read_header(file: TextIO) -> tuple[str, list[str], list[str]]:
    """Return the delimiter, the names of the columns, and the lines above them."""
    title: list[str] = []
    while len(title) <= _MAX_TITLE_LINES and (line := file.readline(_MAX_LINE)):
        for delimiter in _DELIMITERS:
            header = next(csv.reader([line], delimiter=delimiter))
            if all(_normalized(header).count(name) == 1 for name in _COLUMNS):
                return delimiter, header, title
        title.append(line)
    raise UnreadableLog(f"it has no header with the columns {', '.join(_COLUMNS)}")


def _normalized(header: list[str]) -> list[str]:
    return [cell.strip().lower() for cell in header]


def _whole(column: str, cell: str) -> int:
    if (found := _WHOLE.fullmatch(cell.strip())) is None:
        raise ValueError(f"the {column} {cell!r} is not a whole number in plain digits")
    return int(found[1])


@lru_cache(maxsize=4096)
def _name(cell: str) -> str:
    try:
        cell.encode()
    except UnicodeEncodeError:  # we cannot tell which code page it is in
        raise ValueError("the name is not in UTF-8: save the file as 'CSV UTF-8'") from None
    if not (cell and cell.isprintable()):
        raise ValueError(f"the name {cell!r:.60} is empty or not printable")
    return field_of(name_in(cell))

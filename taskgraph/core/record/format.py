"""The file of a record: one JSON object with the fields of `Record`, and ``"format"``.

A new field needs a default, and no new format (`taskgraph.core.protocol.typed_json`).
"""

from __future__ import annotations

import json
from typing import Any, TypeVar

from taskgraph.core.protocol import typed_json
from taskgraph.core.record.model import Record
from taskgraph.errors import UsageError

T = TypeVar("T")

FORMAT = 1


def encode(record: Record) -> bytes:
    """Return the content of a record's file."""
    return dumps({"format": FORMAT, **_fields(record)})


def decode(content: bytes, where: str = "the file") -> Record:
    """Read the content of a record's file.

    Raises
    ------
    UsageError
        It is no record, is damaged, or has a newer format. The message calls it `where`.
    """
    try:
        found = json.loads(content)
        number = found.get("format") if isinstance(found, dict) else None
        if type(number) is not int:
            raise ValueError("it has no format number")
        if number > FORMAT:
            raise UsageError(
                f"{where} is a record of format {number}, but this version reads format {FORMAT}: upgrade taskgraph"
            )
        record = typed_json.convert(Record, found, is_bounded=True)
    except (ValueError, RecursionError) as error:
        raise UsageError(f"{where} is not the record of a taskgraph job, or is damaged: {error}") from None
    return record


def dumps(value: object) -> bytes:
    """Return JSON for a value that may contain data classes with slots."""
    return typed_json.dumps(value, _fields)


def loads(kind: type[T], content: bytes) -> T:
    """Read the JSON of a data class. Raises ValueError if a value is not of the type that its field has."""
    return typed_json.convert(kind, json.loads(content), is_bounded=True)


def _fields(value: Any) -> dict[str, Any]:
    return {name: round(one, 6) if type(one := getattr(value, name)) is float else one for name in value.__slots__}

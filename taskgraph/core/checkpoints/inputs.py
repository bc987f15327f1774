"""Describe the inputs of a job as text, so that two runs can be compared and their differences named."""

from __future__ import annotations

import datetime
import os
import sys
from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from enum import Enum
from pathlib import PurePath
from types import SimpleNamespace

import numpy as np

from taskgraph.config import Config, Inputs
from taskgraph.core.system.invocation import recorded_arguments, temporary_directories
from taskgraph.core.tasks.canonical import Parts, digest, entries, refuse
from taskgraph.errors import UsageError
from taskgraph.limits import DEEPEST_VALUE
from taskgraph.texts import recorded, shown_change

_MOST = 1000
"""Most entries that are described one by one."""
_LONG = 60
_TEXTUAL = (PurePath, Enum, datetime.date, datetime.time, datetime.timedelta)
"""Types whose values are fully described by ``str``."""


ARGUMENTS = ("args", "compared")
"""An entry that says: the others are the arguments of the program, as it was given no ``inputs=``."""


def describe(inputs: object, name: str = "inputs") -> Inputs:
    """Return the path of each entry of `inputs`, and a text. Only equal values have the same text.

    Parameters
    ----------
    inputs
        Strings, numbers, arrays, dates, paths (by their names), and containers of these: lists, tuples, sets, dicts,
        data classes, the result of ``argparse``. None: there are no inputs.
    name
        What the paths begin with.

    Raises
    ------
    UsageError
        An entry is of another type, which the message names, or they are nested too deeply.
    """
    if inputs is None:
        return ()
    if _is_deeper(inputs, DEEPEST_VALUE):
        raise UsageError(
            f"{name} contains itself, or has more than {DEEPEST_VALUE} levels: pass only the settings that the "
            "results depend on"
        )
    described = tuple(_entries(inputs, name))
    return described if len(described) <= _MOST else ((name, _text(inputs, name)),)


def paths_in(inputs: object) -> list[str]:
    """Return the paths among some inputs. A text that only looks like a path does not count."""
    if isinstance(inputs, PurePath):
        return [str(inputs)]
    parts = inputs if isinstance(inputs, list | tuple | set | frozenset) else [part for _, part in _named(inputs)]
    return [path for part in parts if type(part) not in (int, float, str) for path in paths_in(part)]


def command_line(config: Config) -> tuple[str, ...] | None:
    """Return the arguments of the program, or None if the job has inputs, which tell better what matters.

    A loop always has inputs.
    """
    if config.inputs:
        return None
    return tuple(recorded_arguments(sys.argv[1:], temporary_directories(os.environ)))


def declares_inputs(inputs: Inputs) -> bool:
    """Return whether the user has given ``inputs=``."""
    return ARGUMENTS not in inputs and any(path != "seed" for path, _ in inputs)


def differences(before: Inputs, now: Inputs) -> list[str]:
    """Return a sentence for each of the `changed_entries`."""
    return [f"{path} is {new} and was {old}" for path, old, new in changed_entries(before, now)]


def changed_entries(before: Inputs, now: Inputs) -> list[tuple[str, str, str]]:
    """Return each path that differs, with both values for a message.

    If only one run was given ``inputs=``, count what both have.
    """
    old, new = ({path: recorded(text) for path, text in inputs} for inputs in (before, now))
    if (ARGUMENTS in before) != (ARGUMENTS in now):
        old, new = ({path: one[path] for path in old.keys() & new.keys()} for one in (old, new))
    paths = [path for path in (*old, *(new.keys() - old.keys())) if old.get(path) != new.get(path)]
    return [(path, *shown_change(old.get(path, "not given"), new.get(path, "not given"))) for path in sorted(paths)]


def _is_deeper(value: object, levels: int) -> bool:
    parts = value if isinstance(value, list | tuple | set | frozenset) else [part for _, part in _named(value)]
    return any(not levels or (type(part) not in (int, float, str) and _is_deeper(part, levels - 1)) for part in parts)


def _entries(value: object, path: str) -> Iterator[tuple[str, str]]:
    """Describe each entry of a dict, data class or namespace separately, and any other value as a whole."""
    parts = _named(value)
    if not parts:
        yield path, _text(value, path)
        return
    for label, part in parts:
        yield from _entries(part, path + label)


def _named(value: object) -> list[tuple[str, object]]:
    """Return the named parts of a value, if it has any."""
    if isinstance(value, Mapping):
        return entries(value, _open)
    if is_dataclass(value) and not isinstance(value, type):
        return [(f".{field.name}", getattr(value, field.name)) for field in fields(value)]
    if _is_namespace(value):
        return [(f".{name}", part) for name, part in sorted(vars(value).items())]
    return []


def _is_namespace(value: object) -> bool:
    return (
        isinstance(value, SimpleNamespace) or f"{type(value).__module__}.{type(value).__name__}" == "argparse.Namespace"
    )


def _text(value: object, path: str) -> str:
    """Return a short text for a value, with a digest if the text alone does not determine the value."""
    hashed = digest(value, path, _open)  # first, because it raises UsageError for other types
    value = value.item() if isinstance(value, np.generic) else value
    short = str(value) if isinstance(value, _TEXTUAL) else repr(value) if _is_plain(value) else ""
    if short and len(short) <= _LONG:
        return short
    what = f"{value.dtype} {value.shape}" if isinstance(value, np.ndarray) else type(value).__name__
    return f"{what} #{hashed[:16]}"


def _is_plain(value: object) -> bool:
    """Return True if ``repr`` describes the value fully."""
    if type(value) in (list, tuple):
        return all(map(_is_plain, value))  # type: ignore[call-overload]  # the line above has checked the type
    return value is None or type(value) in (bool, int, float, complex, str, bytes)


def _open(value: object, path: str) -> Parts:
    """Return the parts of a value of another type, for `canonical.digest`."""
    if isinstance(value, _TEXTUAL):
        return Parts(type(value).__name__, [(".text", str(value))])
    if isinstance(value, Mapping):
        return Parts("dict", entries(value, _open))
    parts = _named(value)
    return Parts(type(value).__name__, parts) if parts else refuse(value, path)

"""The types of options: which values each takes, and how it reads them as people write them."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from numbers import Real
from operator import index
from typing import Any

from taskgraph.data_classes import NamedTuple
from taskgraph.errors import UsageError
from taskgraph.spelling import read_duration, read_switch


def _path(value: object) -> object:
    return os.fspath(value) if isinstance(value, os.PathLike) else value


class Domain(NamedTuple):
    """The values that an option takes."""

    wanted: str
    """Describes them in an error, after "is not"."""
    accepts: Callable[[Any], object] = lambda value: False
    """Tests a value that is none of `words`."""
    convert: Callable[[Any], object] = _path
    """Returns the standard form of a value, or the value itself if it is not understood."""
    words: tuple[str, ...] = ()
    number: type[int | float] | None = None
    """Reads a number in the environment."""
    bounds: tuple[float, float] | None = None
    is_keyword: bool = True
    """False: the option is read before a job exists, so only the environment can set it."""

    def read(self, value: object) -> object:
        """Return an argument in its standard form, unchecked."""
        word = value.strip().lower() if isinstance(value, str) else None
        return word if word in self.words else self.convert(value)

    def parse(self, variable: str, text: str) -> object:
        """Return the value of an environment variable. Raise `UsageError` if it should be a number and is not."""
        value = self.read(text)
        try:
            return self.number(value) if self.number and isinstance(value, str) and value not in self.words else value
        except ValueError:
            raise UsageError(f"{variable}={text!r} is not {self.wanted}") from None

    def checked(self, option: str, value: Any) -> object:
        """Return a value, with an `int` in place of a NumPy integer. Raise `UsageError` if it is not allowed."""
        if isinstance(value, str) and value in self.words:
            return value
        if self.bounds and not isinstance(value, bool):
            with suppress(TypeError):
                value = index(value)
        if not self.accepts(value):
            raise UsageError(f"{option}={value!r:.200} is not {self.wanted}")
        if self.bounds and not self.bounds[0] <= value <= self.bounds[1]:
            raise UsageError(f"{option}={value!r} is out of bounds: {self.bounds[0]} to {self.bounds[1]}")
        return value


def integer(low: int, high: int = 2**31 - 1) -> Domain:
    """Return the type of a count."""
    return Domain("an integer", lambda value: type(value) is int, number=int, bounds=(low, high))


def seconds(low: float, high: float) -> Domain:
    """Return the type of a time."""
    wanted = "a number of seconds, or a time such as 90s, 10m or 2h"
    return Domain(wanted, lambda value: type(value) is int or isinstance(value, float), _time, (), float, (low, high))


def choice(*words: str) -> Domain:
    """Return the type of a choice between words."""
    return Domain(f"one of {', '.join(words)}", words=words)


def matching(pattern: str, wanted: str) -> Domain:
    """Return the type of a string or path that matches a regular expression."""
    return Domain(wanted, lambda value: isinstance(value, str) and re.fullmatch(pattern, value, re.DOTALL))


def switchable(values: Domain, on: object, off: object) -> Domain:
    """Return a type that also takes yes and no, which stand for the values `on` and `off`."""

    def convert(value: object) -> object:
        is_on = read_switch(str(value)) if isinstance(value, int | str) else None
        return values.convert(value) if is_on is None else on if is_on else off

    return values._replace(convert=convert)


def _time(value: object) -> object:
    if isinstance(value, str) and (time_s := read_duration(value)) is not None:
        return time_s
    return value.total_seconds() if isinstance(value, timedelta) else value


def _version(value: object) -> object:
    return str(value).strip() if type(value) is not bool and isinstance(value, str | Real) else value


def _interval(value: object) -> object:
    if isinstance(value, str) and (time_s := read_duration(value)) is not None:
        return timedelta(seconds=min(time_s, 1e10))  # beyond the option's bounds, but within those of the type
    return value


def _store(value: object) -> object:
    is_off = value is False or (isinstance(value, str) and value.strip().lower() in ("off", "no", "false"))
    return None if is_off else _path(value)  # "0" may be the directory of a first trial


def _paths(value: object) -> object:
    paths = value.split(os.pathsep) if isinstance(value, str) else [value] if isinstance(value, os.PathLike) else value
    return (tuple(map(_path, paths)) or True) if isinstance(paths, list | tuple) else value


def _are_paths(value: object) -> bool:
    return all(map(LOCATION.accepts, value)) if isinstance(value, tuple) else isinstance(value, bool)


def _endpoints(value: object) -> object:
    if isinstance(value, str):
        return tuple(filter(None, map(str.strip, value.split(","))))
    return tuple(value) if isinstance(value, Sequence) else value


def _task_and_epochs(value: object) -> object:
    match value:
        case [task, range(step=1) as epochs]:
            return f"{task}:{epochs.start}-{epochs.stop - 1}"
        case [task, epoch]:
            return f"{task}:{epoch}"
    return value


_FLAG = Domain(
    "yes or no: write 1, yes, true or on, or 0, no, false or off",
    accepts=lambda value: not isinstance(value, str),
    convert=lambda value: int(value) if isinstance(value, str) and value.isdecimal() else value,
    number=int,
)
FLAG = switchable(_FLAG, 1, 0)
TEXT = matching(".*", "a string")
VERSION = matching(".{0,200}", "a text of up to 200 characters, or a number")._replace(convert=_version)
LOCATION = matching(r"[^\0]{1,4096}", "a path or a URL of 1 to 4096 characters")
STORE = LOCATION._replace(convert=_store)
FILE = Domain("a readable file", lambda value: LOCATION.accepts(value) and os.access(value, os.R_OK))
PATHS = switchable(Domain("False or a list of paths, such as ['results']", _are_paths, _paths), True, False)
ENDPOINTS = Domain("'host:port,...' or a sequence of endpoints", lambda value: isinstance(value, tuple), _endpoints)
_REPLAY = matching(r" *\d+ *: *\d+ *(- *\d+ *)?", "on, off, or a task and its epochs, such as '3:100' or '3:100-104'")
REPLAY = switchable(_REPLAY._replace(convert=_task_and_epochs, words=("on", "off")), "on", "off")
EPOCHS = integer(1)._replace(wanted="an integer or 'auto'; max_lost_s takes a time", words=("auto",))
INTERVAL = EPOCHS._replace(wanted="an integer, 'auto', or a time such as 10m", convert=_interval)

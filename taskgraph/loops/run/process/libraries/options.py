"""Read and assign the options that libraries keep in compiled code, such as the locale of `locale.setlocale`.

No Python variable holds such an option, so it can be reached only through functions. This module lists the known
setters, each with a way to read its option. Each task of a program that uses a setter then gets its own value.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from taskgraph.loops.run.hints import Accessors, hints, option
from taskgraph.loops.variables.within_libraries.variable import Option


def _locale(locale: Any, setter: Any) -> Accessors:
    call = partial(setter, locale.LC_ALL)
    return call, call


def _umask(os: Any, setter: Any) -> Accessors:
    def read() -> object:
        setter(mask := setter(0o077))
        return mask

    return read, setter


def _dialects(csv: Any, register: Any) -> Accessors:
    def read() -> object:
        dialects = {name: csv.get_dialect(name) for name in csv.list_dialects()}
        return {name: {key: getattr(one, key) for key in dir(one) if key[0] != "_"} for name, one in dialects.items()}

    def assign(dialects: dict[str, Any]) -> None:
        for name in csv.list_dialects():
            csv.unregister_dialect(name)
        for name, one in dialects.items():
            register(name, **one)

    return read, assign


OPTIONS: dict[str, Callable[[Any, Any], Accessors]] = {
    "csv.field_size_limit": option("field_size_limit"),
    "csv.register_dialect": _dialects,
    "locale.setlocale": _locale,
    "os.umask": _umask,
    "socket.setdefaulttimeout": option("getdefaulttimeout"),
    "sys.set_int_max_str_digits": option("get_int_max_str_digits"),
    "sys.setrecursionlimit": option("getrecursionlimit"),
    "numpy.setbufsize": option("getbufsize"),
}
"""For the name of each setter, a function that takes its module and the setter, and returns the `Accessors`."""


def known_setters() -> dict[int, tuple[str, Callable[[], Option]]]:
    """Return the known setters of all imported modules. The id of each maps to its name and a factory of its option."""
    found: dict[int, tuple[str, Callable[[], Option]]] = {}
    for path, make in (OPTIONS | hints.options).items():
        name, _, function = path.rpartition(".")
        if setter := getattr(sys.modules.get(name), "__dict__", {}).get(function):
            found[id(setter)] = path, partial(_option, make, sys.modules[name], setter)
    return found


def _option(make: Callable[[Any, Any], Accessors], module: object, setter: object) -> Option:
    return Option(*make(module, setter))

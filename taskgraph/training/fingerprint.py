"""Digests of the code and the plain values that some of the user's objects lead to.

They are the same in each run of one experiment, so they leave out what differs between such runs: readings of a clock,
hashes, and the options that only other parts of the script read.
"""

from __future__ import annotations

import os
import re
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType
from typing import NamedTuple

import numpy as np
import torch

from taskgraph.core.system.invocation import without_scratch
from taskgraph.core.system.origin import is_of_library, is_of_program
from taskgraph.core.system.processes import Process
from taskgraph.core.system.volatile import SteadyTexts
from taskgraph.core.tasks.syntax import PYTHON, digest_of_code, python_of
from taskgraph.state.cpython.flow import code_within
from taskgraph.state.cpython.names import numbers_in
from taskgraph.state.finding.digest import checksum
from taskgraph.state.source import released_digests
from taskgraph.training.holders import ArrayCopy, Elements, Environment, GlobalVariable, Holder, StreamPosition
from taskgraph.training.scan import Scan

_VALUES, _SYNTAX, _BYTECODE = "values", "syntax", f"bytecode of Python {PYTHON}"
"""The last is for functions without source. That of another version cannot be compared."""
_LENGTH = "length "
"""Precedes the path of an integer that is stored by itself."""
_LARGEST_NUMBER = 1e9
"""A larger number is taken for a time stamp or a hash."""
_STARTED = time.monotonic() - Process.current().age_s()
_LONGEST_LISTED = 32
"""The items of a longer list have no paths of their own."""
_NOT_OF_STEPS = "__repr__", "__eq__", "__hash__"
"""A dataclass gets these methods, which name all of its fields."""


class FingerprintRules(NamedTuple):
    """What counts in a fingerprint.

    Attributes
    ----------
    counts
        Takes the path of a value and the value.
    may_be_length
        Takes the path of an integer.
    has_code
        Whether the bodies of functions count. Otherwise only the numbers that are written in them do.
    """

    counts: Callable[[str, object], bool]
    may_be_length: Callable[[str], object]
    has_code: bool = True


class Fingerprint:
    """The values that some objects lead to at this moment.

    Parameters
    ----------
    roots
        The objects by name.
    scan
        Their scan.
    extras
        Further values that count, in each form that a checkpoint may have. The first is the one to store.
    """

    def __init__(self, roots: Mapping[str, object], scan: Scan, rules: FingerprintRules, *extras: object) -> None:
        functions = [function for function in scan.functions if function.__name__ not in _NOT_OF_STEPS]
        self._rules, self._words, self._steady = rules, _words_in(functions), SteadyTexts()
        self._functions = functions
        values = [*roots.items(), *(item for holder in scan.holders for item in self._values_in(holder))]
        values += [(function.__name__, function) for function in functions]
        self._texts, self._extras = list(self._texts_of(values)), [*map(repr, extras or [None])]

    def _values_in(self, holder: Holder) -> Iterator[tuple[str, object]]:
        # A list counts where it is held, as does a Counter such as the milestones of a schedule. The job compares
        # the environment by itself.
        if isinstance(holder, Elements | ArrayCopy | StreamPosition | Environment) or isinstance(
            holder.target, Counter
        ):
            return
        is_layer = isinstance(holder.target, dict) and "_modules" in holder.target
        is_all = is_layer or holder.is_read_by_library or isinstance(holder, GlobalVariable)
        for key, value in holder.found.items():
            # The loss may reach all options of the script, as in ``args.alpha``, of which it names only its own.
            if is_all or not isinstance(key, str) or key in self._words or callable(value) or isinstance(value, float):
                yield holder.path_of(key), value

    def _texts_of(self, values: Iterable[tuple[str, object]]) -> Iterator[tuple[str, str | int]]:
        """Yield the path and the text of each leaf that counts. A length stays an integer."""
        for path, value in values:
            with suppress(Exception):  # an object of a library may raise anything
                for leaf_path, leaf in _leaves(path, value):
                    leaf = self._steady(leaf_path, leaf) if type(leaf) is str and os.sep not in leaf else leaf
                    if self._rules.counts(leaf_path, leaf) and (text := _text_of(leaf)):
                        yield leaf_path, leaf if type(leaf) is int and self._rules.may_be_length(leaf_path) else text

    def _of_values(self, numbers_of: Callable[[CodeType], list[object]], extra: int) -> dict[str, int]:
        """Return the digests of the values. These include the numbers in functions whose bodies do not count."""
        bare = () if self._rules.has_code else self._functions
        found = [*self._texts, *self._texts_of((f"the numbers in {f.__name__}", numbers_of(f.__code__)) for f in bare)]
        texts = {(path, text) for path, text in found if isinstance(text, str)} | {("", self._extras[extra])}
        lengths = {path: length for path, length in found if isinstance(length, int)}
        return {_VALUES: checksum((sorted(texts), sorted(lengths)))} | {_LENGTH + at: lengths[at] for at in lengths}

    def digests(self, extra: int = 0) -> dict[str, int]:
        """Return what a checkpoint stores."""
        own = (one for one in self._functions if self._rules.has_code and not is_of_library(one))
        digests = sorted({digest_of_code(one.__code__) for one in own})
        return self._of_values(numbers_in, extra) | {
            _SYNTAX: checksum([one for one in digests if not python_of(one)]),
            _BYTECODE: checksum([one for one in digests if python_of(one)]),
        }

    def _as_released(self) -> dict[str, int]:
        codes = [one.__code__ for one in self._functions if self._rules.has_code]
        return self._of_values(released_digests.numbers_in, -1) | {
            f"code in Python {PYTHON}": checksum(sorted(set(map(released_digests.of_function, codes)))),
            f"sets of the code in Python {PYTHON}": checksum(
                sorted(filter(None, map(released_digests.sets_in, codes)))
            ),
        }

    def matches(self, saved: Mapping[str, int]) -> bool:
        """Return whether the `digests` of an earlier job are those of the same experiment."""
        is_recent = _SYNTAX in saved or f"code in Python {PYTHON}" not in saved
        forms = [self.digests(extra) for extra in range(len(self._extras)) if is_recent]
        forms += [] if _SYNTAX in saved else [self._as_released()]
        return any(all(saved.get(key, own) == own for key, own in form.items()) for form in forms)


def _words_in(functions: Iterable[FunctionType]) -> Collection[str]:
    """Return the names of the attributes and of the keys that some functions may read."""
    codes = (code for function in functions for code in (function.__code__, *code_within(function.__code__)))
    return {word for code in codes for word in (*code.co_names, *code.co_consts) if isinstance(word, str)}


def _leaves(path: str, value: object, depth: int = 0) -> Iterator[tuple[str, object]]:
    """Yield a value, or the items of a short list, or a function with the arguments that are bound to it."""
    parts: Iterable[tuple[object, object]] = ()
    if isinstance(value, list | tuple | Counter) and len(value) <= _LONGEST_LISTED:
        parts = enumerate(value)
    elif isinstance(value, partial):
        parts = [*enumerate([value.func, *value.args]), *value.keywords.items()]
    else:
        yield path, value.item() if isinstance(value, np.generic) else value
    if isinstance(value, FunctionType):
        names = reversed(value.__code__.co_varnames[: value.__code__.co_argcount])
        parts = [*zip(names, reversed(value.__defaults__ or ()), strict=False), *(value.__kwdefaults__ or {}).items()]
    for key, part in parts if depth < 4 else ():  # a list may contain itself
        yield from _leaves(f"{path}.{key}", part, depth + 1)


def _may_be_clock_reading(value: float) -> bool:
    """Return whether this program may have got a number from ``time.perf_counter``, which counts from the boot."""
    # The script may have read the clock before taskgraph forked this process, so its start is no exact limit.
    return _STARTED / 2 < value <= time.monotonic() and value != round(value, 4)


def _text_of(value: object) -> str:
    """Return the text of a leaf. It is empty if the value does not count."""
    if isinstance(value, int | float):
        return repr(value) if abs(value) < _LARGEST_NUMBER and not _may_be_clock_reading(value) else ""
    if isinstance(value, str | os.PathLike):
        return without_scratch(repr(os.fspath(value)))
    if isinstance(value, list | tuple):  # such as the indices of a fold, or the files of a data set
        plain = [one for one in value if isinstance(one, int | float | str | np.generic | os.PathLike)]
        return str(checksum((len(value), without_scratch(repr(plain)))))
    if isinstance(value, FunctionType | BuiltinFunctionType | MethodType | type):
        return value.__name__
    if isinstance(value, torch.nn.Module):
        return type(getattr(value, "_orig_mod", value)).__name__
    if callable(value) and not is_of_program(type(value).__module__):  # the scan does not open a library's transform
        return without_scratch(re.sub(r"0x[0-9a-f]+", "", repr(value)))
    return type(value).__name__ if callable(value) or hasattr(type(value), "state_dict") else ""

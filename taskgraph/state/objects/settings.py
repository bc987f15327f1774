"""Save and restore the per-thread settings that a loop may change.

Examples are ``np.seterr``, the precision of `decimal`, and the value of a `ContextVar`. They affect the results, but no
variable of the loop refers to them.
"""

from __future__ import annotations

import decimal
import threading
import warnings
from collections.abc import Callable, Iterable, Mapping
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any

import numpy as np

from taskgraph.data_classes import NamedTuple
from taskgraph.state.objects.kinds import DECIMALS

NUMPY_ERRORS = "numpy.ufunc.extobj"
"""The name of the `ContextVar` that holds NumPy's error settings.

It is reachable from an `np.errstate` decorator. It cannot be pickled, so its value is read with `np.geterr` instead.
"""


def for_new_thread(thread_locals: Iterable[threading.local]) -> list[Callable[[], object]]:
    """Return functions that copy this thread's settings to the thread that calls them.

    They cover what copying the `contextvars` context does not: a separate `decimal` context, and `thread_locals`.
    """
    found: list[Callable[[], object]] = [partial(decimal.setcontext, decimal.getcontext().copy())]
    found += [partial(_assign, one, dict(vars(one))) for one in thread_locals if vars(one)]
    return found


def _assign(of_thread: threading.local, values: Mapping[str, object]) -> None:
    vars(of_thread).clear()
    vars(of_thread).update(values)


class Settings(NamedTuple):
    """The settings of a thread."""

    errors: Any
    printing: dict[str, Any]
    decimals: Any
    variables: dict[ContextVar[Any], Any]
    thread_locals: list[tuple[threading.local, dict[str, object]]]
    filters: list[Any] | None = None


def take(
    is_own: Callable[[object], bool], thread_locals: Iterable[threading.local] = (), first_filters: object = None
) -> Settings | None:
    """Return the settings of this thread, or None if they are still the initial ones.

    Parameters
    ----------
    is_own
        Returns whether a `ContextVar` belongs to the program. Only such variables are saved.
    thread_locals
        The `threading.local` objects at module level.
    first_filters
        The initial warning filters. The current filters are saved only if they differ from these.
    """
    variables = {one: value for one, value in copy_context().items() if is_own(one) and one.name != NUMPY_ERRORS}
    found = _take(variables, [(one, dict(vars(one))) for one in thread_locals])
    if warnings.filters != first_filters:
        return found._replace(filters=list(warnings.filters))
    return None if found == _FIRST else found


def _take(
    variables: dict[ContextVar[Any], Any], thread_locals: list[tuple[threading.local, dict[str, object]]]
) -> Settings:
    errors, numbers = (np.geterr(), np.geterrcall()), DECIMALS.content(decimal.getcontext())
    return Settings(errors, dict(np.get_printoptions()), numbers, variables, thread_locals)


_FIRST = _take({}, [])


def restore(settings: Settings | None) -> None:
    """Apply `settings` to this thread. None stands for the initial settings."""
    (errors, function), printing, numbers, variables, thread_locals, filters = settings or _FIRST
    if filters is not None:
        set_filters(warnings.filters, filters)
    np.seterr(**errors)
    np.seterrcall(function)
    np.set_printoptions(**printing)
    DECIMALS.fill(decimal.getcontext(), numbers)
    for variable, value in variables.items():
        variable.set(value)
    for one, values in thread_locals:
        _assign(one, values)


def set_filters(filters: Any, content: Iterable[Any]) -> None:
    """Replace the items of `filters`, a list of warning filters, and invalidate the caches of `warnings`."""
    filters[:] = content
    warnings._filters_mutated()  # type: ignore[attr-defined]

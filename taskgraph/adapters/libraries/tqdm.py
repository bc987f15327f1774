"""tqdm: a bar may stand between a loop and its steps. The restarted function makes a new one.

Tested with 4.70.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from taskgraph.adapters import Kind, declare, declare_package


class _Bar(Kind):
    """A bar of `tqdm`. A program may read how far it is."""

    levels = 1
    is_fixed = True

    def content(self, value: Any) -> Any:
        return getattr(value, "n", None)

    def fill(self, value: Any, content: Any) -> None:
        value.n = content


def _renew(bar: Any) -> tuple[Any, ...]:
    options = {name: getattr(bar, name) for name in ("total", "desc", "leave", "disable") if hasattr(bar, name)}
    cls: Any = type(bar)
    return partial(cls, initial=bar.n, **options), (bar.iterable,)


def _is_of_tqdm(cls: type) -> bool:
    return str(cls.__module__).startswith("tqdm") and not cls.__module__.startswith("tqdm.contrib")


declare(lambda cls: _is_of_tqdm(cls) and hasattr(cls, "set_postfix"), kind=_Bar(), renew=_renew)
declare(_is_of_tqdm, constant=True)
declare_package("tqdm", shows_progress=True)
declare_package("tqdm.contrib", shows_progress=False)

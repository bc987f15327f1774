"""tqdm: a bar may stand between a loop and its steps. The restarted function makes a new one.

Tested with 4.70.
"""

from __future__ import annotations

import re
from typing import Any

from taskgraph.loop.state.adapter import Adapter, adapt, libraries
from taskgraph.loop.state.kind import Kind
from taskgraph.loop.state.kinds import AS_IT_IS

_MODULES = r"tqdm(?!\.contrib)"


class _Bar(Kind):
    """A bar of `tqdm`. A program may read how far it is."""

    levels = 1
    is_fixed = True

    def content(self, value: Any) -> Any:
        return getattr(value, "n", None)

    def fill(self, value: Any, content: Any) -> None:
        value.n = content


adapt(lambda cls: bool(re.match(_MODULES, str(cls.__module__))) and hasattr(cls, "set_postfix"), Adapter(_Bar()))
adapt(lambda cls: bool(re.match(_MODULES, str(cls.__module__))), Adapter(AS_IT_IS))

libraries.bars.append(_MODULES)

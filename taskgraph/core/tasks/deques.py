"""Tell whether a program uses the deque that it protects as a deque.

`Framework.protect` turns a deque of numbers into an array, like a list, and programs and their checkpoints rely on
that. A program that calls a method of deques on the result cannot be one of them, so it keeps its deque.
"""

from __future__ import annotations

import linecache
import re
from collections import deque
from types import FrameType

import numpy as np

_OF_DEQUES = "|".join(name for name in dir(deque) if not hasattr(np.ndarray, name))


def is_used_as_deque(caller: FrameType) -> bool:
    """Return whether the current line of a frame assigns to an attribute that its file uses as a deque."""
    lines = linecache.getlines(caller.f_code.co_filename)
    target = re.match(r"\s*\w+\.(\w+)\s*(:[^=]+)?=", "".join(lines[caller.f_lineno - 1 : caller.f_lineno]))
    use = target and re.compile(rf"[^#]*\.{target[1]}\.({_OF_DEQUES})\b")
    return use is not None and any(map(use.match, lines))

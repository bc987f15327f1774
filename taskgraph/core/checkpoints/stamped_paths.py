"""Notice paths that contain the start time, or the id of the batch job, and so differ after a resume."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from itertools import islice

_MOST_PATHS = 100
_MAY_BE_STAMP = re.compile(r"(?<!\d)(?=(\d{4}[\d\W_T]{0,28}))")
"""The beginning of this is the stamp. Its end cannot be told from a number that follows it."""


def earlier_text(text: str, stamp: str, paths: Iterable[str], is_earlier: Callable[[str], bool]) -> str | None:
    """Return what a text was in an earlier run, if that run has written files whose paths have its stamp.

    Parameters
    ----------
    stamp
        The pattern of what differs in each run.
    is_earlier
        Recognizes the earlier text, of which only a digest is stored.
    """
    found = {one for path in islice(paths, _MOST_PATHS) for one in _MAY_BE_STAMP.findall(path)}
    stamps = {one[:end] for one in found for end in range(4, len(one) + 1) if one[end - 1].isdigit()}
    pieces = re.sub(stamp, "\0", text).split("\0")
    return next(filter(is_earlier, (one.join(pieces) for one in stamps)), None)

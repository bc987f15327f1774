"""List the values that the code before the loop initializes differently now, and say which version the job uses."""

from __future__ import annotations

import collections
from collections.abc import Iterable

from taskgraph.data_classes import NamedTuple
from taskgraph.loops.steps.other_ranks.names import plain_name, variable_of

_MOST_LINES = 12
"""At most this many numbers and strings within one variable get a line each."""
_MOST_NAMES = 3
"""If more values of a variable differ, such as the weights of a model, they are counted instead of named."""


class InitialDifference(NamedTuple):
    """A value whose initial value differs from that on the old ranks.

    Attributes
    ----------
    is_restored
        Whether the job uses the saved value. Otherwise it uses the new initial value.
    old, new, restored
        The two initial values and the saved one as text. Empty: it is too long, or differs between ranks.
    """

    path: str
    is_restored: bool
    old: str = ""
    new: str = ""
    restored: str = ""


def describe(differences: Iterable[InitialDifference]) -> list[str]:
    """Return lines in which every variable with a difference appears."""
    lines: list[str] = []
    counts = collections.Counter[str]()
    unshown = collections.defaultdict[tuple[bool, str], list[str]](list)
    for difference in differences:
        name, variable = plain_name(difference.path), variable_of(difference.path)
        if difference.old and difference.new and counts[variable] < _MOST_LINES:
            counts[variable] += 1
            version = f"saved value {difference.restored}".rstrip() if difference.is_restored else "new value"
            lines.append(f"{name} starts as {difference.new} instead of {difference.old}: using the {version}")
        else:
            unshown[difference.is_restored, variable].append(name)
    for is_restored, version in (True, "saved"), (False, "new"):
        names = []
        for (of_restored, variable), inner in unshown.items():
            if of_restored == is_restored:
                names += inner if len(inner) <= _MOST_NAMES else [f"{len(inner)} values in {variable}"]
        if names:
            lines.append(f"{', '.join(dict.fromkeys(names))}: using the {version} values")
    return lines

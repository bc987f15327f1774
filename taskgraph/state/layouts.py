"""How the program and its libraries say what a value means on another number of ranks."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

from taskgraph._native.state.objects import forget_all
from taskgraph.errors import UsageError
from taskgraph.state.adapter import libraries, of_class
from taskgraph.state.kind import Kind, Shard

WORDS = "sum", "rank 0", "own", "anew"
CHOICES = 'tg.split(axis, ghosts=0), "sum", "rank 0", "own", "anew", or a function of the list of all old values'


@dataclass(frozen=True, slots=True)
class Split:
    """What `split` returns."""

    axis: int
    ghosts: int

    def __repr__(self) -> str:
        return f"tg.split({self.axis}{f', ghosts={self.ghosts}' * bool(self.ghosts)})"


Rule: TypeAlias = Split | Literal["sum", "rank 0", "own", "anew"] | Callable[[list[Any]], object]
"""What the user may say of a value."""


@dataclass(frozen=True, slots=True)
class RankChange:
    """What an `Adjustment` is told about a resume on another number of ranks.

    Each function takes an object and the name of an attribute, or a dictionary and a key.

    Attributes
    ----------
    old, new
        The numbers of ranks.
    is_restored
        Returns whether the loop had changed the value, and the saved one is used.
    is_redefined
        Returns whether the value is, or contains, one that no step changes and that is initialized differently now.
    old_initial
        Returns the initial value on the old ranks if it was a number or a short string, and otherwise None.
    """

    old: int
    new: int
    is_restored: Callable[[Any, str], bool]
    is_redefined: Callable[[Any, str], bool]
    old_initial: Callable[[Any, str], Any]


@dataclass(frozen=True, slots=True)
class Adjustment:
    """A rule of `declare_layout` that corrects an object after it was restored on another number of ranks.

    Attributes
    ----------
    prepare
        Called while the object still has its initial values. It returns the function to call after the restore, which
        returns a note for the user, or an empty string.
    order
        Adjustments with a lower order are made first.
    """

    prepare: Callable[[RankChange], Callable[[], str]]
    order: int = 0


DeclaredRule: TypeAlias = Rule | Literal["same", "schedule", "mean"]
"""What an adapter may say."""


def split(axis: int = 0, *, ghosts: int = 0) -> Split:
    """Declare that the ranks hold consecutive slices of one array, in rank order.

    Use it as a rule in ``other_ranks=`` of `steps`. Each new rank gets a slice with the shape that its code before the
    loop creates. If that code creates no array, the slices are as equal as possible.

    Parameters
    ----------
    axis
        The axis along which the array is partitioned.
    ghosts
        The number of ghost layers that each slice has from each neighbor. The outer layers of the first and last slice
        are preserved.

    Raises
    ------
    UsageError
        An argument is not an integer, or `ghosts` is negative.

    Examples
    --------
    >>> for step in tg.steps(1000, other_ranks={"u": tg.split(0, ghosts=1)}):  # doctest: +SKIP
    ...     exchange(u)
    """
    try:
        rule = Split(operator.index(axis), operator.index(ghosts))
    except TypeError:
        raise UsageError(f"tg.split({axis!r}, ghosts={ghosts!r}): axis and ghosts must be integers") from None
    if rule.ghosts < 0:
        raise UsageError(
            f"tg.split({axis!r}, ghosts={ghosts!r}): ghosts is the number of layers on each side, and must be at "
            "least 0"
        )
    return rule


def checked_rules(rules: Mapping[Any, Any]) -> dict[str, Rule]:
    """Return the rules that the user has given as ``other_ranks=``. Raises UsageError."""
    checked: dict[str, Rule] = {}
    for path, given in rules.items():
        if not isinstance(path, str):
            raise UsageError(f"other_ranks= has a key of type {type(path).__name__}: use the name of the variable")
        rule: Any = " ".join(given.lower().replace("_", " ").split()) if isinstance(given, str) else given
        if rule is split:
            raise UsageError(f"other_ranks={{{path!r}: tg.split}}: call it, as in tg.split(0)")
        if not (isinstance(rule, Split) or callable(rule) or (isinstance(rule, str) and rule in WORDS)):
            shown = "..." if given is ... else f"{given!r:.60}"
            raise UsageError(f"other_ranks={{{path!r}: {shown}}} is not a rule: write {CHOICES}")
        checked[path] = rule
    return checked


def declare_layout(name: str, layout: Callable[[Any], Iterable[tuple[Any, DeclaredRule | Adjustment]]]) -> None:
    """Say what a job on another number of ranks gets of the objects of a class.

    Parameters
    ----------
    name
        The full name of the class, which stands for its subclasses too.
    layout
        ``layout(obj)`` yields pairs of a value and its rule. A value is an object; or a tuple of an object or a
        dictionary and the name of its attribute or item; or the name under which ``protect=`` has added state to a
        `Marker`. A rule is one of those that the user may give, or ``"same"``:
        all that the value leads to is replicated, if the old ranks agree on it. ``"schedule"`` is the same for an
        object that counts steps, and is named if the global batch changes. ``"mean"`` is the same for a tensor, and
        gives each rank the mean if they do not agree. ``"own"`` counts only for what the loop has changed. An
        `Adjustment` applies in addition to any other rule.
    """
    libraries.layouts[name] = layout
    forget_all()


def declare_shard(name: str, shard: Callable[[Any], Shard | None]) -> None:
    """Say which part of a distributed array the objects of a class have.

    Parameters
    ----------
    name
        The full name of the class, which stands for its subclasses too.
    shard
        ``shard(obj)`` returns its place in the whole, or None. `Shard.local` is an array, a tensor, or the object
        itself if ``save=`` returns its numbers as an array, or as the only array within nested dictionaries. Their
        other items must be the same on all ranks.
    """
    libraries.shards[name] = shard
    forget_all()


_layouts_of, _shards_of = of_class(libraries.layouts), of_class(libraries.shards)


def layout_of(value: object) -> list[tuple[Any, DeclaredRule | Adjustment]]:
    """Return what adapters have declared of an object."""
    return [pair for layout in _layouts_of(type(value)) for pair in layout(value)]


def shard_of(value: object, kind: Kind | None) -> Shard | None:
    """Return which part of a distributed array an object has, or None."""
    for shard in _shards_of(type(value)):
        return shard(value)  # type: ignore[no-any-return]
    return None if kind is None else kind.shard(value)

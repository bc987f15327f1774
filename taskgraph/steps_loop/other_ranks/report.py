"""Tell the user what has become of each value, or for which ones the job needs a rule."""

from __future__ import annotations

import collections
import re
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from taskgraph.resume.edits import some_of, text_of
from taskgraph.state.entries import Entry
from taskgraph.state.kinds import BASE
from taskgraph.state.layouts import CHOICES, Rule, Split
from taskgraph.steps_loop.other_ranks import streams
from taskgraph.steps_loop.other_ranks.claims import Claims, around, mean, plain_name, root_of
from taskgraph.steps_loop.other_ranks.slabs import fitting_split, shape_in
from taskgraph.steps_loop.other_ranks.table import Claim, Sort, ValueEvidence, ValueFate

Shapes = Mapping[str, tuple[Sequence[str], Sequence[str]]]
"""For some paths: the forms of their values on all old ranks, and on all new ones."""

_FEW = 3
"""So many items of a list or a dictionary are refused one by one."""
_NUMBERS = "the same number on each rank (if it counts only the work of its own rank, give it a rule)"
_LABELS = {
    ValueFate.SAVED: "as saved",
    ValueFate.AS_MADE: "as the code before the loop has made them",
    ValueFate.STREAM: "each rank its own stream, and a new rank a new one",
    ValueFate.OF_FIRST: "as saved, on rank 0",
    ValueFate.OWN: "each rank its own, and a new rank that of the last old one",
}
_OF_RULES = {
    "sum": "the sum on rank 0, and nothing on the others",
    "rank 0": "that of rank 0 on each rank",
    "own": _LABELS[ValueFate.OWN],
    "anew": _LABELS[ValueFate.AS_MADE],
}


class ConversionReport:
    """What has been decided in the loops on the way to the saved step.

    Attributes
    ----------
    schedules, used
        The names of what counts steps, and the keys of the user's rules that have found a value.
    """

    def __init__(self, old: int, new: int) -> None:
        self._old, self._new = old, new
        self._labels: dict[str, str] = {}
        self._of_rules: dict[tuple[str, str], None] = {}
        self._texts: dict[str, str] = {}
        self._refused: dict[str, tuple[str, str]] = {}
        self._drawn: list[str] = []
        self.schedules: dict[str, None] = {}
        self.used: set[str] = set()

    def add(
        self,
        seen: Mapping[str, ValueEvidence],
        fates: Mapping[str, ValueFate],
        claims: Claims,
        entries: Mapping[str, Entry],
        shapes: Shapes,
    ) -> None:
        """Note the decisions of one loop, given the values that it has now."""
        self.schedules |= dict.fromkeys(map(plain_name, claims.schedules))
        self.used |= claims.used
        for path, rule in claims.rules.items():
            name = plain_name(path)
            self._of_rules[name if name in claims.used else _part(path, rule), _label(rule)] = None
        data = (path for path, one in seen.items() if one.sort is Sort.DATA and path in entries)
        saved = {id(entries[path].slot.value) for path in data if fates[path] is ValueFate.SAVED}
        for path, fate in fates.items():
            self._add_value(path, fate, seen[path], entries.get(path))
            if path in entries and id(entries[path].slot.value) in saved:  # as a model shares them with its optimizer
                self._labels[_variable(path)] = _LABELS[ValueFate.SAVED]
        refused = [path for path, fate in fates.items() if fate is ValueFate.REFUSED]
        for path, name in _owners(refused, seen).items():
            why = self._why(seen[path]), self._suggestion(shapes[path] if name == path.removesuffix(BASE) else None)
            self._refused.setdefault(plain_name(name), why)
        self._drawn += [plain_name(path).removesuffix(BASE) for path, fate in fates.items() if fate is ValueFate.DRAWN]

    def _add_value(self, path: str, fate: ValueFate, seen: ValueEvidence, entry: Entry | None) -> None:
        if fate not in _LABELS or seen.sort is Sort.REFERENCE:
            return
        name = plain_name(path)
        if path.startswith(streams.PREFIX):
            if fate is ValueFate.STREAM:
                self._labels[path.partition("[")[0]] = _LABELS[fate]
        elif fate is ValueFate.AS_MADE:
            if seen.now.ranks and not (seen.now.common is not None and seen.now.common == seen.began.common):
                self._labels.setdefault(_variable(path), _LABELS[fate])
        elif fate is ValueFate.SAVED and seen.claim is Claim.NONE and entry is not None and _is_number(entry):
            self._labels[name], self._texts[name] = _NUMBERS, f"{name} = {text_of(entry)}"
        elif fate is ValueFate.SAVED:
            self._labels[_variable(path)] = _LABELS[fate]
        else:
            self._labels[name if seen.claim is Claim.NONE and "[" not in name else _variable(path)] = _LABELS[fate]

    def _why(self, seen: ValueEvidence) -> str:
        if not seen.saved.agree(self._old):
            return "differs between the old ranks"
        if self._old == 1:
            return "changed by the loop, and one rank cannot show whether all should have the same"
        return "the loop has changed it, and the code before the loop now gives it another first value"

    def _suggestion(self, forms: tuple[Sequence[str], Sequence[str]] | None) -> str:
        """Return the rule that the shapes of an array prove, or else a gap for the user to fill."""
        if forms is None or not all(one.endswith(")") for some in forms for one in some):
            return "..."
        old, new = ([shape_in(one) for one in some] for some in forms)
        fitting = fitting_split(old, new) if set(old) != set(new) else None
        return "..." if fitting is None else repr(Split(*fitting))

    def refusal(self, rules: Mapping[str, Rule]) -> str:
        """Return why the job cannot go on, given the user's rules. Empty: it can."""
        head = f"the checkpoint was written by {_ranks(self._old)}, and there are {self._new} now"
        lines = []
        if self._refused:
            wanted = {key: _source(rule) for key, rule in rules.items() if key in self.used}
            wanted |= {name: rule for name, (_, rule) in self._refused.items()}
            lines += [f"{head}. taskgraph cannot tell what a new rank needs of"]
            lines += [f"  {name}: {why}" for name, (why, _) in self._refused.items()]
            lines += ["Give the first tg.steps, or tg.protect, this argument:"]
            lines += [f"    other_ranks={{{', '.join(f'{name!r}: {rule}' for name, rule in wanted.items())}}}"]
            lines += [f"In place of each ... write {CHOICES}"] * ("..." in wanted.values())
            lines += [f"The loop has no value {key!r}, which other_ranks= names" for key in rules.keys() - self.used]
        if self._drawn:
            lines += [
                f"{some_of(dict.fromkeys(self._drawn))}: the same on all old ranks, different now, and perhaps drawn "
                "anew, since the program draws random numbers without a seed. Keep the saved values by resume='keep', "
                "or take the new ones by resume='changed'"
            ]
        return "\n".join(lines)

    def listing(self, rules: Mapping[str, Rule]) -> str:
        """Return what the job has done with which value."""
        groups = collections.defaultdict[str, list[str]](list)
        for name, label in self._of_rules:
            groups[label].append(name)
        ruled = {name for name, _ in self._of_rules}
        for name, label in self._labels.items():
            if name in ruled and label == _LABELS[ValueFate.AS_MADE]:
                continue
            groups[label].append(self._texts.get(name, name))
        groups["named in other_ranks=, but not among the values of the loop"] += sorted(rules.keys() - self.used)
        head = (
            f"the checkpoint was written by {_ranks(self._old)}, and the job goes on with {self._new}, so its result "
            "will not have the bits of an undisturbed run"
        )
        return "\n  ".join([head, *(f"{label}: {some_of(names)}" for label, names in groups.items() if names)])


def _owners(paths: Sequence[str], seen: Mapping[str, ValueEvidence]) -> dict[str, str]:
    """Return which value needs a rule for each of some. That of a list or a dictionary stands for its many items."""
    counts = collections.Counter(outer for path in paths for outer in around(path) if path.startswith(f"{outer}["))
    owners = {path.removesuffix(BASE) for path in paths}
    owners |= {outer for outer, count in counts.items() if count > _FEW and outer in seen}
    return {path: root_of(path.removesuffix(BASE), owners) or path for path in paths}


def _is_number(entry: Entry) -> bool:
    return isinstance(entry.slot.value, int | float | np.number) and not isinstance(entry.slot.value, bool)


def _variable(path: str) -> str:
    """Return the variable that a value lies within. Of ``self`` and of a trainer the attribute counts too."""
    outer = list(around(plain_name(path)))
    return outer[min(int(outer[0] == "self" or bool(re.fullmatch(r"the \w+", outer[0]))), len(outer) - 1)]


def _part(path: str, rule: object) -> str:
    """Return a short name for a value to which an adapter has given a rule, such as the buffers of a model."""
    variable = _variable(path)
    if isinstance(rule, tuple) or variable == plain_name(path):
        return variable
    return f"the {re.findall(r'[.]_*([A-Za-z]+)', path)[-1]} of {variable}" if "." in path else variable


def _label(rule: Any) -> str:
    if isinstance(rule, Split | tuple):
        return "split anew"
    if rule is mean:
        return "the mean of the old ranks"
    return "by a function of all old values" if callable(rule) else _OF_RULES[rule]


def _source(rule: Rule) -> str:
    name = getattr(rule, "__name__", "") if callable(rule) else repr(rule)
    return name if not callable(rule) or name.isidentifier() else "..."


def _ranks(count: int) -> str:
    return f"{count} rank{'s' * (count != 1)}"

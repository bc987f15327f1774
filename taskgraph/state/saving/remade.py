"""Leave out of snapshots the objects that cannot be saved, if the program makes them again when they are missing.

An example is a factorization that a model computes on first use. Such an object is left out if it is scratch, or if its
recipe (`taskgraph.state.source.recipes`) reads only values that are still as they were at the start. A snapshot then
has the attribute or item as it was at the start, which usually means None or missing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import cached_property
from typing import Any
from weakref import WeakKeyDictionary

from taskgraph._native.state.references import Reference
from taskgraph.core.system.once import shared_logger
from taskgraph.core.system.origin import is_of_program
from taskgraph.data_classes import NamedTuple
from taskgraph.state.comparing.contents import VERSION, Cache, ContentReader
from taskgraph.state.finding.entries import MOST_ITEMS, Entry, Shortcuts, Slot, assign, delete, entries_of
from taskgraph.state.objects.internals import compiled_bytes
from taskgraph.state.objects.kinds import AS_IT_IS, DICT, OBJECT, SCRATCH, can_be_pickled
from taskgraph.state.registry.adapter import SCRATCH_OBJECTS, adapter_of, full_name
from taskgraph.state.registry.attributes import attributes_of
from taskgraph.state.registry.kind import Kind
from taskgraph.state.source.recipes import Input, data_at, recipes_of

log = shared_logger(__name__)

_MOST_OWNERS = 1000
"""The number of objects with recipes whose inputs are read at the start."""
_MISSING = object()


class _Plan(NamedTuple):
    """A recipe that reads only global variables and attributes of its object, and so holds for its whole class."""

    assigned: frozenset[str]
    inputs: Sequence[Input]
    is_memo: bool


class _Made(NamedTuple):
    """An attribute with a plan. `first` are its owner's assigned attributes at the start, and `digest` its inputs."""

    owner: Reference
    plan: _Plan
    first: Mapping[str, object]
    digest: int


class _Omission(NamedTuple):
    """An attribute or item that snapshots have with the value `first`.

    The value of `slot` is only the class of the object that cannot be saved, so that the object can be freed.
    """

    slot: Slot
    first: object
    made: _Made | None
    is_scratch: bool = False


_plans: WeakKeyDictionary[type, dict[str, _Plan]] = WeakKeyDictionary()


def unsaveable(
    roots: Mapping[str, object], dump: Callable[[Any], object], is_known: Callable[[object], bool]
) -> Iterator[list[Slot]]:
    """Yield each innermost object that `dump` refuses, as the slots from the object up to a root.

    The objects for which `is_known` holds are not searched.
    """
    slots = [Slot(name, value) for name, value in roots.items()]
    shortcuts = Shortcuts(summary=lambda value: 0 if is_known(value) else None)
    entries = entries_of(slots, {}, digests=False, shortcuts=shortcuts)
    for entry in entries.values():
        if _may_refuse(entry) and not can_be_pickled(entry.slot.value, dump):
            chain = [entry.slot]
            while chain[-1].parent in entries and len(chain) < len(entries):
                chain.append(entries[chain[-1].parent].slot)
            yield chain


def _may_refuse(entry: Entry) -> bool:
    """Return whether an object may be the reason for a refusal, and not merely hold it."""
    value = entry.slot.value
    if entry.is_opaque or entry.kind in (AS_IT_IS, SCRATCH):
        return True
    return entry.form == "object" and compiled_bytes(type(value)) > 0


class Remade:
    """The objects of one state that its snapshots leave out.

    Parameters
    ----------
    found
        The objects that are restored in place, each with its kind, before the first step.
    leave_out
        The types of the objects that are not part of the state.
    variables
        The variables before the first step.
    """

    def __init__(
        self, found: Iterable[tuple[Reference, Kind]], leave_out: tuple[type, ...], variables: Mapping[str, object]
    ) -> None:
        self._were_none, self._reset = {name for name, value in variables.items() if value is None}, set[str]()
        self._leave_out = leave_out
        self._made: dict[tuple[int, str], _Made] = {}
        self._first: dict[int, dict[object, object]] = {}  # by holder: its parts that are None or scratch
        self._holders: list[Reference] = []
        self._omissions: dict[tuple[int, object], _Omission] = {}
        self._is_restored, self._named = False, set[type]()
        cache = Cache()
        for reference, kind in found:
            value = reference.get()
            if kind is OBJECT and is_of_program(type(value).__module__):
                parts: Mapping[Any, object] = attributes_of(value)
                for name, plan in _plans_of(value).items() if len(self._made) < _MOST_OWNERS else ():
                    first = {one: parts.get(one, _MISSING) for one in plan.assigned}
                    self._made[id(value), name] = _Made(reference, plan, first, self._digest(value, plan, cache))
            elif kind is DICT and len(value) <= MOST_ITEMS:
                parts = dict.copy(value)
            else:
                continue
            self._first[id(value)] = {key: one for key, one in parts.items() if one is None or _is_scratch(one)}
            self._holders.append(reference)

    def forget_ended(self) -> None:
        """Forget the objects that the program has dropped, whose ids others may get."""
        ended = {one.address for one in self._holders if one.has_ended}
        self._holders = [one for one in self._holders if not one.has_ended]
        self._first = {key: one for key, one in self._first.items() if key not in ended}
        self._made = {key: one for key, one in self._made.items() if key[0] not in ended}
        self._omissions = {key: one for key, one in self._omissions.items() if key[0] not in ended}

    def add(self, chains: Iterable[list[Slot]]) -> bool:
        """Leave out those results of `unsaveable` that the program makes again. Return whether there were new ones."""
        new, reset = {}, set()
        for chain in chains:
            if chain[-1].path in self._were_none and _is_scratch(chain[-1].value):
                reset.add(chain[-1].path)
            for slot, first, made, _ in self._omissions_for(chain):
                inner = chain[0].value
                omission = _Omission(slot._replace(value=type(inner)), first, made, _is_scratch(inner))
                new[id(slot.holder), slot.key] = omission
        has_news = not (new.keys() <= self._omissions.keys() and reset <= self._reset)
        self._reset |= reset
        # A holder that the program has made later may be gone, and must not be kept alive.
        self._omissions = {key: one for key, one in self._omissions.items() if key[0] in self._first} | new
        return has_news

    @contextmanager
    def left_out(self) -> Iterator[None]:
        """Let the objects be as a snapshot has them."""
        with ExitStack() as stack:
            cache = Cache()
            for slot, first, _, is_scratch in [one for one in self._omissions.values() if self._applies(one, cache)]:
                kind = DICT if isinstance(slot.holder, dict) else OBJECT
                stack.callback(kind.fill, slot.holder, kind.content(slot.holder))
                delete(slot.holder, slot.key) if first is _MISSING else assign(slot.holder, slot.key, first)
                if self._is_restored and not is_scratch:
                    self._name(slot)
            yield

    def as_saved(self, variables: dict[str, object]) -> dict[str, object]:
        """Return the variables as a snapshot has them."""
        reset = [name for name in self._reset & variables.keys() if _is_scratch(variables[name])]
        return variables | dict.fromkeys(reset) if reset else variables

    def note_restore(self) -> None:
        """Note that the state has been restored, so that the objects are new ones."""
        self._is_restored = True

    def _name(self, slot: Slot) -> None:
        """Warn once per class, unless an adapter declares it constant: the object may have state, as a solver has."""
        if slot.value not in self._named and adapter_of(slot.value).kind is not AS_IT_IS:
            self._named.add(slot.value)
            log.warning(
                "%s is not checked: taskgraph cannot read its %s, which the program has made again after the recovery "
                "or resume. If using it does not change it, pass it to tg.scratch where it is made; otherwise the "
                "result may be wrong, and tg.register must define how it is saved",
                slot.path,
                full_name(slot.value),
            )

    def _omissions_for(self, chain: list[Slot]) -> list[_Omission]:
        for slot, outer in zip(chain, [*chain[1:], None], strict=True):
            if slot.holder is None:
                continue
            made = self._made.get((id(slot.holder), slot.key))
            if made is not None and not made.plan.is_memo:
                # Its other attributes go with it, since one of them may be the flag that the guard tests.
                return [_Omission(slot._replace(key=name), first, made) for name, first in made.first.items()]
            if _is_scratch(slot.value):
                return [_Omission(slot, self._first_value(slot), None)]
            made = None if outer is None else self._made.get((id(outer.holder), outer.key))
            if made is not None and made.plan.is_memo:
                return [_Omission(slot, _MISSING, made)]
        return []

    def _first_value(self, slot: Slot) -> object:
        if id(slot.holder) in self._first:
            return self._first[id(slot.holder)].get(slot.key, _MISSING)
        is_item = isinstance(slot.holder, dict)
        return _MISSING if is_item or isinstance(getattr(type(slot.holder), slot.key, None), cached_property) else None

    def _applies(self, omission: _Omission, cache: Cache) -> bool:
        slot, _, made, is_scratch = omission
        if made is not None:
            return is_scratch or self._digest(made.owner.get(), made.plan, cache) == made.digest
        parts: Mapping[Any, object] = slot.holder if isinstance(slot.holder, dict) else attributes_of(slot.holder)
        return _is_scratch(parts.get(slot.key))

    def _digest(self, owner: object, plan: _Plan, cache: Cache) -> int:
        def summary(value: object) -> int | None:
            return 0 if value is owner or isinstance(value, self._leave_out) else None

        roots = (owner if one.module is None else one.module.get(one.variable) for one in plan.inputs)
        inputs = [data_at(root, one.labels)[-1] for root, one in zip(roots, plan.inputs, strict=True)]
        reader = ContentReader(complete=False, summary=summary, summarized=(), cache=cache, version=VERSION)
        return hash(tuple(digest for _, _, digest in reader.by_path(inputs)))


def _is_scratch(value: object) -> bool:
    """Return whether a value is a scratch object, or a list or tuple of nothing else."""
    if type(value) in (list, tuple) and id(value) not in SCRATCH_OBJECTS:
        items: Any = value
        return bool(items) and all(id(item) in SCRATCH_OBJECTS for item in items)
    return id(value) in SCRATCH_OBJECTS


def _plans_of(owner: object) -> dict[str, _Plan]:
    if (plans := _plans.get(type(owner))) is None:
        plans = _plans[type(owner)] = {}
        for name, recipe in recipes_of(owner).items():
            is_closed = all(one.is_global or (one.objects[0] is owner and one.labels) for one in recipe.inputs)
            if is_closed and not recipe.has_unknown_inputs and recipe.final == recipe.assigned:
                inputs = [one._replace(objects=()) for one in recipe.inputs]
                plans[name] = _Plan(recipe.assigned, inputs, recipe.is_memo)
    return plans

"""Make the values that have a rule, from the pieces that the new ranks have read of the old ones."""

from __future__ import annotations

import collections
import functools
import math
import operator
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import xxhash
from numpy.typing import NDArray

from taskgraph.data_classes import NamedTuple
from taskgraph.loops.steps.meetings import Meetings
from taskgraph.loops.steps.other_ranks import slabs
from taskgraph.loops.steps.other_ranks.claims import Claims
from taskgraph.loops.steps.other_ranks.names import plain_name
from taskgraph.loops.steps.other_ranks.old_state import OldState
from taskgraph.loops.steps.other_ranks.registered import with_array
from taskgraph.loops.steps.other_ranks.slabs import Region, Shape
from taskgraph.state.finding.digest import fingerprint
from taskgraph.state.finding.walk import Unkeepable
from taskgraph.state.objects.views import address_of
from taskgraph.state.registry.layouts import Rule, Split, shard_of
from taskgraph.state.saving.register import SavedObject


class _Route(NamedTuple):
    """How one array is dealt anew.

    Attributes
    ----------
    held, sent
        The region of the piece of each old rank, and what it sends of that. None: another one has the same.
    unchanged
        The old ranks whose piece the loop has not changed, and the checkpoint does not have.
    wanted
        The region of each new rank.
    """

    held: Sequence[Region]
    sent: Sequence[Region | None]
    wanted: Sequence[Region]
    unchanged: Collection[int] = ()


class Pieces:
    """What this rank has read of old ranks, for the values with a rule.

    Parameters
    ----------
    old, new
        The numbers of ranks.
    """

    def __init__(self, meetings: Meetings, old: int, new: int) -> None:
        self._meetings, self._old, self._new = meetings, old, new
        self._numbers: dict[str, dict[int, NDArray[Any]]] = {}
        self._places: dict[str, dict[int, Region | Shape]] = {}
        self._pickles: dict[str, dict[int, bytes]] = {}
        self._rests: set[tuple[str, str]] = set()

    def add(self, rank: int, old: OldState, claims: Claims) -> None:
        """Keep what the rules need of an old rank. Raises Unkeepable."""
        for path, rule in claims.rules.items():
            entry = old.entries[path]
            if isinstance(rule, tuple):
                shard = shard_of(entry.slot.value, entry.kind)
                assert shard is not None
                if not old.lacks([shard.local]):
                    self._add_numbers(rank, path, old.numbers(shard.local), slabs.shape_of(rule))
                if isinstance(saved := old.stand_in(shard.local), SavedObject):
                    self._rests.add((path, repr(fingerprint({"": with_array(saved.state, None)}, ()))))
                self._places.setdefault(path, {})[rank] = rule
            elif isinstance(rule, Split):
                shape = slabs.shape_in(entry.form)
                if not old.lacks(one.slot.value for one in claims.within(path).values()):
                    shape = self._add_numbers(rank, path, old.numbers(entry.slot.value), None)
                self._places.setdefault(path, {})[rank] = shape
            elif callable(rule) or rule == "sum" or (rule == "rank 0" and rank == 0):
                self._pickles.setdefault(path, {})[rank] = old.pickled(path, claims.within(path))

    def _add_numbers(self, rank: int, path: str, numbers: NDArray[Any] | None, shape: Shape | None) -> Shape:
        if numbers is None or (shape is not None and numbers.size != math.prod(shape)):
            raise Unkeepable(
                plain_name(path),
                "not an array or tensor, or only a view of part of one, so it cannot be split. Set the rule for the "
                "array that owns the memory, or use a function that takes the list of all old values",
            )
        self._numbers.setdefault(path, {})[rank] = numbers if shape is None else numbers.reshape(shape)
        return numbers.shape

    def among(self, rank: int, large: Sequence[Any]) -> set[int]:
        """Return the indices of those large values of an old rank that are pieces of the arrays to deal."""
        pieces = {address_of(some[rank]): some[rank] for some in self._numbers.values() if rank in some}
        return indices_of(pieces.values(), large)

    # ---- whole values ----

    def gather(self) -> dict[str, list[bytes | None]]:
        """Return the pickle of each old rank for the values that are not split. All ranks call this."""
        found: dict[str, list[bytes | None]] = {}
        for some in self._meetings.allgather(self._pickles):
            for path, pickles in some.items():
                for rank, pickled in pickles.items():
                    found.setdefault(path, [None] * self._old)[rank] = pickled
        return found

    # ---- arrays ----

    def deal(
        self, splits: Mapping[str, Split], regions: Mapping[str, Region], made: Mapping[str, NDArray[Any]]
    ) -> Iterator[tuple[str, NDArray[Any]]]:
        """Yield the path of each distributed array, and the part of this rank. All ranks call this.

        Parameters
        ----------
        regions
            What this rank has of the arrays that say how they are split.
        made
            The numbers that this rank has made. They give a slab its shape, and stay where the loop has changed none.

        Raises
        ------
        Unkeepable
            The parts of the old ranks do not make up those of the new ones.
        """
        rests = collections.Counter(path for path, _ in self._meetings.allreduce(self._rests, set.union))
        if unequal := sorted(path for path, count in rests.items() if count > 1):
            why = "its state differs between the old ranks in more than its array. Give it a rule in other_ranks="
            raise Unkeepable(plain_name(unequal[0]), f"impossible to redistribute: {why}")
        wanted = {path: numbers.shape for path, numbers in made.items()} | dict(regions)
        told = self._meetings.allgather((self._places, wanted, {path: [*some] for path, some in self._numbers.items()}))
        routes = {}
        for path in sorted({path for *_, stored in told for path in stored}):
            held = {rank: one for some, *_ in told for rank, one in some.get(path, {}).items()}
            unchanged = held.keys() - {rank for *_, stored in told for rank in stored.get(path, ())}
            try:
                route = self._route(splits.get(path), held, [some.get(path) for _, some, _ in told])
                routes[path] = route._replace(unchanged=unchanged)
            except ValueError as error:
                raise Unkeepable(plain_name(path), f"impossible to redistribute: {error}") from None
        sent = [self._parts_for(rank, routes) for rank in range(self._new)]
        kept, sent[self._meetings.rank] = sent[self._meetings.rank], {}  # MPI would copy it
        received = [kept, *self._meetings.alltoall(sent)]
        self._numbers.clear()
        for path, route in routes.items():
            yield path, self._joined(path, route, received, made.get(path))

    def _route(self, split: Split | None, held: Mapping[int, Any], wanted: list[Any]) -> _Route:
        if len(held) < self._old:
            raise ValueError("only some of the old ranks had it")
        old = [held[rank] for rank in range(self._old)]
        if split is None:
            if any(one is None for one in wanted):
                raise ValueError("it is no longer distributed")
            return _Route(old, slabs.without_copies(old), wanted)
        regions = slabs.slabs(old, split.axis, split.ghosts)
        whole = slabs.whole_of(regions)
        shapes = slabs.even_shapes(whole, self._new, split.axis, split.ghosts) if None in wanted else wanted
        new = slabs.slabs(shapes, split.axis, split.ghosts)
        if slabs.whole_of(new) != whole:
            advice = "Check that the setup code creates the same grid as before"
            if fitting := slabs.fitting_splits(old, shapes):
                advice = f"The shapes alone would fit {slabs.in_words(fitting[0])}: check how the program divides it"
            raise ValueError(
                f"with {split} the old slabs form an array of shape {whole}, but the new ones form one of shape "
                f"{slabs.whole_of(new)}. {advice}"
            )
        return _Route(regions, slabs.without_ghosts(regions, split.axis, split.ghosts), new)

    def _parts_for(self, rank: int, routes: Mapping[str, _Route]) -> dict[str, list[tuple[Region, NDArray[Any]]]]:
        parts: dict[str, list[tuple[Region, NDArray[Any]]]] = {}
        for path, route in routes.items():
            for old, numbers in self._numbers.get(path, {}).items():
                sent = route.sent[old]
                shared = None if sent is None else slabs.common(sent, route.wanted[rank])
                if shared is not None:
                    parts.setdefault(path, []).append((shared, numbers[slabs.index_of(shared, route.held[old])]))
                else:  # a rank that gets nothing needs the type of the elements too
                    parts.setdefault(path, []).append(((), np.empty(0, numbers.dtype)))
        return parts

    def _joined(self, path: str, route: _Route, received: Sequence[dict[str, Any]], made: Any) -> NDArray[Any]:
        wanted = route.wanted[self._meetings.rank]
        parts = [one for some in received for one in some.pop(path, ())]
        joined = np.empty(slabs.shape_of(wanted), parts[0][1].dtype)
        for sent in (route.sent[rank] for rank in route.unchanged if made is not None and made.size == joined.size):
            if sent is not None and (region := slabs.common(sent, wanted)) is not None:
                parts.append((region, made.reshape(joined.shape)[slabs.index_of(region, wanted)]))
        if sum(numbers.size for _, numbers in parts) != joined.size:
            raise Unkeepable(plain_name(path), "impossible to redistribute: the old shards do not cover the new ones")
        for region, numbers in parts:
            if numbers.size:
                joined[slabs.index_of(region, wanted)] = numbers
        return joined


def indices_of(arrays: Iterable[NDArray[Any]], buffers: Sequence[Any]) -> set[int]:
    """Return the indices of the buffers that some arrays are copies of, as far as that is certain.

    Unpickling may copy a buffer, so only the content shows which array it has become. Buffers with the same content
    cannot be told apart: they count only if each of them has its array.
    """
    copies = collections.Counter(_digest(one) for one in arrays if one.flags.forc and not one.dtype.hasobject)
    sizes = {size for size, _ in copies}
    alike = collections.defaultdict[tuple[int, bytes], list[int]](list)
    for index, buffer in enumerate(buffers):
        array = buffer if isinstance(buffer, np.ndarray) else np.frombuffer(buffer, np.uint8)
        if array.nbytes in sizes:
            alike[_digest(array)].append(index)
    return {index for digest, indices in alike.items() if copies[digest] >= len(indices) for index in indices}


def _digest(array: NDArray[Any]) -> tuple[int, bytes]:
    return array.nbytes, xxhash.xxh3_128_digest(array.ravel(order="K").view(np.uint8).data)


def combined(rule: Rule, values: list[Any], rank: int) -> object:
    """Return what a rank gets by a rule, given the values of the old ranks. It is None for one that had none."""
    if callable(rule):
        return rule(values)
    if rule == "rank 0":
        return values[0]
    total = functools.reduce(operator.add, [one for one in values if one is not None])
    if rank == 0:
        return total
    if isinstance(total, np.ndarray):  # a product would keep what is not finite
        return np.zeros_like(total)
    return type(total)() if isinstance(total, Mapping | int | float | complex) else total * 0

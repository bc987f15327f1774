"""Restore a state into a process that has built equal arrays in other memory, as when it loads what another computed.

A snapshot names the array that owns some memory (an *owner*), and finds each view by its offset and strides there. What
the program holds, however, may be an owner in one process, and a view in the next: of a flat buffer after `np.load`, or
of a wider table. So a snapshot also has its `Owners`, and a `Translation` applies it to the owners of another process.
"""

from __future__ import annotations

import pickle
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from itertools import permutations
from typing import Any

import numpy as np
import xxhash
from numpy.typing import NDArray

from taskgraph.data_classes import NamedTuple
from taskgraph.errors import UsageError
from taskgraph.state.finding.digest import checksum
from taskgraph.state.objects.kinds import BASE
from taskgraph.state.objects.views import axes_in_memory, base_of, bounds, memory_of, offset_of, view_in

Form = tuple[int, tuple[int, ...], tuple[int, ...], np.dtype[Any]]
"""The offset, shape, strides and dtype of an array within its owner."""
Held = dict[str, tuple[Form, int]]
"""The arrays through which the program sees an owner, by path, each with its first digest or 0.

A path with ``#`` stands in for views that overlap. What follows says how they do, and must be equal in each process.
"""
_Table = dict[str, tuple[Form, Any, Held]]

_MOST_VIEWS = 64
"""With more views of one owner, and none of all of it, the owner has to be the same memory in each process."""


class Owners(NamedTuple):
    """The form, a note and the `Held` of each owner by path, unless the program holds it as it is, in C order."""

    pickled: bytes

    @classmethod
    def of(
        cls,
        arrays: Iterable[tuple[str, Any]],
        path_of: Callable[[int], str | None],
        digest: Callable[[str, NDArray[Any]], int],
        note: Callable[[str], object] = lambda path: None,
        beside: Owners | None = None,
    ) -> Owners:
        """Describe a program's `arrays`, `beside` some others. `digest` gets an owner's path and a view of it."""
        owners, views = dict[str, NDArray[Any]](), defaultdict[str, dict[str, NDArray[Any]]](dict)
        for path, array in arrays:
            owner = array if (base := base_of(array)) is None else base
            if _is_plain(owner) and (name := path_of(id(owner))) is not None:
                owners[name], views[name][path] = owner, array
        table = {} if beside is None else pickle.loads(beside.pickled)
        for name, owner in owners.items():
            if not (next(iter(views[name])) == name and owner.flags.c_contiguous):
                forms = _cover(name, owner, views[name])
                held = {path: (form, digest(name, view_in(owner, *form))) for path, form in forms.items()}
                table[name] = _form_of(owner), note(name), held
        return cls(pickle.dumps(table))


def _is_plain(owner: Any) -> bool:
    if type(owner) is not np.ndarray or owner.dtype.hasobject or not owner.nbytes or memory_of(owner) is not None:
        return False
    return owner.flags.forc or owner.flags.owndata


def _form_of(array: NDArray[Any]) -> Form:
    return offset_of(array), array.shape, array.strides, array.dtype


def _cover(name: str, owner: NDArray[Any], views: Mapping[str, NDArray[Any]]) -> dict[str, Form]:
    """Return disjoint views that contain all others. If there are none, the memory stands in, named after them all."""
    chosen: dict[str, NDArray[Any]] = {}
    cores = (_core(path, owner, np.asarray(view)) for path, view in views.items() if view.size)
    for path, view in sorted(cores, key=lambda one: (_overlaps_itself(one[1]), -one[1].nbytes, "#" in one[0])):
        if any(_carried(_form_of(view), _form_of(one), one) is not None for one in chosen.values()):
            continue
        is_apart = not (_overlaps_itself(view) or any(np.shares_memory(view, one) for one in chosen.values()))
        if not is_apart or len(chosen) == _MOST_VIEWS:
            strides = next(iter(views.values())).strides
            forms = xxhash.xxh3_64_hexdigest(repr([*map(_form_of, views.values())]).encode())
            return {f"{name}#{strides}#{forms}": (0, (owner.size,), (owner.itemsize,), owner.dtype)}
        chosen[path] = view
        if view.nbytes == owner.nbytes:
            break
    return {path: _form_of(view) for path, view in chosen.items()}


def _core(path: str, owner: NDArray[Any], view: NDArray[Any]) -> tuple[str, NDArray[Any]]:
    """Return what sliding windows or a broadcast were made of, with a path for it. Any other view is returned as it is.

    An axis that only moves along another one is merged into that. Which ones do is the same in any memory.
    """
    if not _overlaps_itself(view):
        return path, view
    offset, strides, merges = offset_of(view), view.strides, []
    shape = [length if stride else 1 for length, stride in zip(view.shape, strides, strict=True)]
    for kept, axis in [*permutations(range(view.ndim), 2)] * view.ndim:
        if shape[kept] > 1 and shape[axis] > 1:
            step, rest = divmod(strides[axis], strides[kept])
            if not rest and abs(step) < shape[kept]:
                offset += min(0, step) * (shape[axis] - 1) * strides[kept]
                shape[kept], shape[axis] = shape[kept] + abs(step) * (shape[axis] - 1), 1
                merges.append((kept, axis, step))
    return f"{path}#{view.shape}{merges}", view_in(owner, offset, shape, strides, view.dtype)


def _layout(held: Held) -> dict[str, object]:
    """Return where the views lie. Of the memory that stands in for some, only the strides of the first one count."""
    return {path.partition("#")[0]: (form, path.split("#")[1:-1]) for path, (form, _) in held.items()}


def _overlaps_itself(array: NDArray[Any]) -> bool:
    extent = array.itemsize
    for axis in reversed(axes_in_memory(array.strides)):
        if array.shape[axis] > 1 and abs(array.strides[axis]) < extent:
            return True
        extent += (array.shape[axis] - 1) * abs(array.strides[axis])
    return False


def _index_at(offset: int, outer: Form) -> NDArray[Any] | None:
    """Return the index of the element of `outer` that begins at an offset, or None if there is none."""
    start, shape, strides, _ = outer
    rest = offset - start - sum(min(0, (length - 1) * stride) for length, stride in zip(shape, strides, strict=True))
    index = np.zeros(len(shape), int)
    for axis in (axis for axis in axes_in_memory(strides) if shape[axis] > 1):
        at, rest = divmod(rest, abs(strides[axis]))
        index[axis] = at if strides[axis] > 0 else shape[axis] - 1 - at
    return None if rest else index


def _carried(inner: Form, outer: Form, array: NDArray[Any]) -> NDArray[Any] | None:
    """Return the view that is to `array` what `inner` is to `outer`, or None if no view has these elements."""
    (offset, shape, strides, dtype), owner = inner, array if (base := base_of(array)) is None else base
    if inner == outer or 0 in shape:
        return array if inner == outer else np.empty(shape, dtype)
    if outer[2] == array.strides and array.flags.forc:  # the same bytes in the same order
        low, high = bounds(offset - outer[0], *inner[1:])
        is_inside = low >= 0 and high <= array.nbytes
        return view_in(owner, offset_of(array) + offset - outer[0], *inner[1:]) if is_inside else None
    indices: list[Any] = [
        _index_at(offset + (n > 1) * step, outer) for n, step in zip((1, *shape), (0, *strides), strict=True)
    ]
    if dtype != outer[3] or any(one is None for one in indices):
        return None
    first, steps = indices[0], [one - indices[0] for one in indices[1:]]
    low, high = (
        first + sum(end(0, (n - 1) * one) for n, one in zip(shape, steps, strict=True))
        for end in (np.minimum, np.maximum)
    )
    if np.any(low < 0) or np.any(high >= array.shape):
        return None
    at, *own = (int(one @ np.array(array.strides, int)) for one in (first, *steps))
    return view_in(owner, offset_of(array) + at, shape, tuple(own), dtype)


class Translation:
    """Relates the owners of a snapshot to those of this process, where they differ. It is false if none does.

    Parameters
    ----------
    find
        Returns the object of this process at a path, or None.
    keeps_arrays
        Whether a saved view with the form of one of the `arrays` is that array. A loop refers to those by path.

    Attributes
    ----------
    saved, own
        The owners that differ, by path: the entries of the saved `Owners`, and the arrays of this process.
    assumed
        The paths among `saved` that it leaves out. Their digests are not known.
    arrays
        The array of this process for each path in their `Held`.
    known
        What stands for each saved owner.
    unlike, overlapping
        The paths of the arrays that differ and cannot be translated, and those of them whose saved views overlap.
    """

    def __init__(self, saved: Owners, own: Owners, find: Callable[[str], Any], *, keeps_arrays: bool = False) -> None:
        self._keeps_arrays = keeps_arrays
        tables: list[_Table] = [pickle.loads(one.pickled) if saved != own else {} for one in (saved, own)]
        then, now = tables
        self.saved: _Table = {}
        self.own: dict[str, NDArray[Any]] = {}
        self.arrays: dict[str, NDArray[Any]] = {}
        self._owner_of: dict[str, str] = {}
        self.known: dict[str, object] = {}
        places = {path: (name, form) for name, (*_, held) in now.items() for path, (form, _) in held.items()}
        described = then.keys() | {path.partition("#")[0] for *_, held in then.values() for path in held}
        new = {path for path in places if path.partition("#")[0] not in described}
        self.assumed = {path for path in new if "#" not in path} - {path for *_, held in then.values() for path in held}
        self.unlike, self.overlapping = {path.partition("#")[0] for path in new if "#" in path}, set[str]()
        for path in self.assumed:
            _, shape, _, dtype = places[path][1]
            form = 0, shape, tuple(dtype.itemsize * int(np.prod(shape[at + 1 :])) for at in range(len(shape))), dtype
            then[path] = form, None, {path: (form, 0)}
        for name, (form, note, held) in then.items():
            is_same_memory = name in now and now[name][0] == form
            if is_same_memory and _layout(held) | (layout := _layout(now[name][2])) == layout | _layout(held):
                continue
            own_arrays = {path: _own_array(path, places, find) for path in held}
            arrays = {
                path: one
                for path, one in own_arrays.items()
                if one is not None and (one.shape, one.dtype) == held[path][0][1::2]
            }
            if len(arrays) == len(held):
                self.saved[name] = form, note, held
                self.arrays |= arrays
                self._owner_of |= {path: places.get(path, (path,))[0] for path in held}
                whole = self._find_view(name, form)
                self.known[name] = np.empty(0) if whole is None else whole
            elif isinstance(owner := find(name), np.ndarray):
                overlaps, is_same_memory = "#" in "".join(held), _form_of(owner) == form
                if (overlaps and name in now) or ((overlaps or name.endswith(BASE)) and not is_same_memory):
                    self.unlike.add(name)
                    self.overlapping |= {name} if overlaps else set()
        self.own = {name: find(name) for name in self._owner_of.values()}
        self._names = {id(one): name for name, one in self.known.items()}

    def __bool__(self) -> bool:
        """Return whether any owner differs."""
        return bool(self.saved)

    def _find_view(self, name: str, form: Form) -> NDArray[Any] | None:
        found = (_carried(form, outer, self.arrays[path]) for path, (outer, _) in self.saved[name][2].items())
        return next((one for one in found if one is not None), None)

    def view(self, base: NDArray[Any], *form: Any) -> NDArray[Any]:
        """Make a view that a snapshot has described."""
        if (name := self._names.get(id(base))) is None:
            return view_in(base, *form)
        if (found := self._find_view(name, form)) is None:
            path = next(iter(self.saved[name][2]))
            raise UsageError(
                f"the saved state has a view of {path}, whose elements now lie so in memory that it has no such "
                "view. Build it as the saved run did, for example without a cache file. For later jobs, "
                "np.ascontiguousarray gives it the same layout in each run"
            )
        return found if self._keeps_arrays else found.view()

    def contents(self, saved: Mapping[str, Any]) -> dict[str, Any]:
        """Return the contents of objects by path, with those of the owners of this process that have to change."""
        found, new = dict(saved), dict[str, NDArray[Any]]()
        for name in self.saved.keys() & saved.keys():
            form, _, held = self.saved[name]
            if (data := saved[name] and saved[name][0]) is not None and (data.shape, data.dtype) != form[1::2]:
                continue  # it was resized in place, which the restore of a view reports
            del found[name]
            for path, (form, _) in held.items() if data is not None else ():
                owner, array, values = self._owner_of[path], self.arrays[path], view_in(data, *form)
                if checksum(values) != checksum(array):
                    if owner not in new:
                        new[owner] = self.own[owner].copy("K")
                    view_in(new[owner], *_form_of(array))[...] = values
        return found | {owner: (data, {}) for owner, data in new.items()}

    def differing(self, stored: Container[str], digest: Callable[[str, NDArray[Any]], int]) -> Iterator[str]:
        """Yield the paths of the arrays that lack their saved digests, apart from those of `stored` owners."""
        for name, (*_, held) in self.saved.items():
            for path, (_, first) in held.items():
                if first and name not in stored and self.digest(path, digest) != first:
                    yield path.partition("#")[0]

    def digest(self, path: str, digest: Callable[[str, NDArray[Any]], int]) -> int:
        """Apply the `digest` of `Owners.of` to one of the `arrays`."""
        return digest(self._owner_of[path], self.arrays[path])


def refuse_unlike(paths: Iterable[str]) -> None:
    """Raise `UsageError` if a restore needs any arrays that are `Translation.unlike`.

    Their saved views would show other elements, and their saved contents would resize them under their present views.
    """
    for path in sorted(paths):
        raise UsageError(
            f"the saved state needs the memory of {path.removesuffix(BASE)}, whose elements now lie differently in it. "
            "Build it as the saved run did, for example without a cache file. For later jobs, copy the views or keep "
            "the array that they are made of"
        )


def _own_array(path: str, places: Mapping[str, tuple[str, Form]], find: Callable[[str], Any]) -> NDArray[Any] | None:
    found = find(path)
    if path not in places:
        return found if _is_plain(found) and base_of(found) is None else None
    if (owner := find(places[path][0])) is None or type(found) is np.ndarray:
        return found  # type: ignore[no-any-return]
    return view_in(owner, *places[path][1])

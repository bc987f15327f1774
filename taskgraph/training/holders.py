"""One way to read and write the things that hold values: dicts, attributes, cells, lists, arrays and generators."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator
from contextlib import suppress
from types import CellType
from typing import Any, NamedTuple

import numpy as np
import torch

from taskgraph.state.comparing.contents import VERSION, Cache, ContentReader
from taskgraph.state.finding.digest import checksum
from taskgraph.state.objects import environment
from taskgraph.state.registry.attributes import class_data

UNSET: Any = object()
"""The value of a key that a holder does not have."""
PLAIN = bool, int, float, complex, str, bytes, type(None), np.generic
STORED_VERSIONS = VERSION, 4
"""The versions of the digests that a checkpoint may have, the current one first. It does not name its own."""
_SAMPLE = 1024


def digest_of(value: object, *, only_arrays: bool = False, version: int = VERSION) -> int:
    """Return a digest of all that a value leads to, which is the same in every process. Large data is sampled."""
    reader = ContentReader(complete=False, summary=lambda _: None, summarized=(), cache=Cache(), version=version)
    kinds = np.ndarray | torch.Tensor if only_arrays else object
    return checksum(sorted((path, digest) for path, part, digest in reader.by_path(value) if isinstance(part, kinds)))


class ChangedValue(NamedTuple):
    """A key of a holder that has another value than `before`."""

    holder: Holder
    key: Any
    before: Any

    @property
    def path(self) -> str:
        """How the user would write it."""
        return self.holder.path_of(self.key)

    @property
    def place(self) -> tuple[int, Any]:
        """The same for all changes of this key."""
        return id(self.holder.target), self.key


class Holder:
    """Something that holds values by key, with those that it had when it was found. A single value has the key None.

    Attributes
    ----------
    can_write
        Whether `write` can bring back what `read` has returned.
    is_saved
        Whether snapshots contain it.
    is_stateful
        Whether it belongs to an object with a ``state_dict``.
    is_read_by_library
        Whether it has the attributes of a data set or a schedule whose class comes from a library.
    """

    can_write, is_saved, is_stateful, is_read_by_library = True, False, False, False

    def __init__(self, path: str, target: Any) -> None:
        self.path, self.target = path, target
        self.found = self.read()

    def read(self) -> dict[Any, Any]:
        """Return the values as they are now."""
        raise NotImplementedError

    def write(self, key: Any, value: Any) -> None:
        """Assign a value, or remove it if it is `UNSET`."""

    def path_of(self, key: Any) -> str:
        """Return how the user would write a key."""
        return self.path

    def are_same(self, one: Any, other: Any) -> bool:
        """Compare two values of a key."""
        return one is other or (type(one) is type(other) and isinstance(one, PLAIN) and bool(one == other))

    def changes(self) -> Iterator[ChangedValue]:
        """Yield what differs from `found`."""
        now = self.read()
        for key in self.found | now:
            if not self.are_same(before := self.found.get(key, UNSET), now.get(key, UNSET)):
                yield ChangedValue(self, key, before)


class DictItems(Holder):
    """The items of a dict. The methods of a subclass are avoided for reading, since they might load data."""

    def read(self) -> dict[Any, Any]:
        return dict(dict.items(self.target))

    def write(self, key: Any, value: Any) -> None:
        if value is UNSET:
            self.target.pop(key, None)
        else:
            self.target[key] = value

    def path_of(self, key: Any) -> str:
        return f"{self.path}[{key!r}]" if isinstance(key, str | int) else self.path


class Environment(DictItems):
    """`os.environ`, without the changes that libraries make for themselves."""

    def read(self) -> dict[Any, Any]:
        return dict(self.target)

    def changes(self) -> Iterator[ChangedValue]:
        return (one for one in super().changes() if one.key in environment.written)


class Attributes(DictItems):
    """The ``__dict__`` of an object, or a table of a module, without the keys that are `ignored`."""

    def __init__(self, path: str, target: Any, ignored: Collection[str] = ()) -> None:
        self._ignored = ignored
        super().__init__(path, target)

    def read(self) -> dict[Any, Any]:
        return {key: value for key, value in list(self.target.items()) if key not in self._ignored}

    def path_of(self, key: Any) -> str:
        return f"{self.path}.{key}"


class ClassAttributes(Attributes):
    """The data of a class."""

    def read(self) -> dict[Any, Any]:
        return dict(class_data(self.target))

    def write(self, key: Any, value: Any) -> None:
        if value is UNSET:
            delattr(self.target, key)
        else:
            setattr(self.target, key, value)


class GlobalVariable(DictItems):
    """One global variable, whose name is the path."""

    def read(self) -> dict[Any, Any]:
        return {self.path: self.target.get(self.path, UNSET)}

    def path_of(self, key: Any) -> str:
        return self.path


class Cell(Holder):
    """A variable of an enclosing function."""

    target: CellType

    def read(self) -> dict[Any, Any]:
        with suppress(ValueError):  # it is not assigned yet
            return {None: self.target.cell_contents}
        return {}

    def write(self, key: Any, value: Any) -> None:
        if value is UNSET:
            del self.target.cell_contents
        else:
            self.target.cell_contents = value


class Elements(Holder):
    """All elements of a list, a deque or a set, as one value."""

    def read(self) -> dict[Any, Any]:
        builtin: Any = next(cls for cls in (list, deque, set) if isinstance(self.target, cls))
        return {None: list(builtin.__iter__(self.target))}

    def write(self, key: Any, value: Any) -> None:
        self.target.clear()
        (self.target.update if isinstance(self.target, set) else self.target.extend)(value)

    def are_same(self, one: Any, other: Any) -> bool:
        return len(one) == len(other) and all(map(super().are_same, one, other))


class HookTable(Elements):
    """A table of hooks as one value, since its keys differ from run to run."""

    def read(self) -> dict[Any, Any]:
        return {None: [part for item in self.target.items() for part in item]}

    def write(self, key: Any, value: Any) -> None:
        self.target.clear()
        self.target.update(zip(value[::2], value[1::2], strict=True))


class ArrayCopy(Holder):
    """A copy of an array or a tensor."""

    def read(self) -> dict[Any, Any]:
        return {None: self.target.detach().clone() if torch.is_tensor(self.target) else self.target.copy()}

    def write(self, key: Any, value: Any) -> None:
        (self.target.data if torch.is_tensor(self.target) else self.target)[...] = value

    def are_same(self, one: Any, other: Any) -> bool:
        return bool(one.shape == other.shape and ((one == other) | ((one != one) & (other != other))).all())


class ArraySample(ArrayCopy):
    """Some elements of an array or a tensor that is too large to copy."""

    can_write = False

    def read(self) -> dict[Any, Any]:
        shape = tuple(self.target.shape)
        where = np.unravel_index(np.linspace(0, np.prod(shape) - 1, _SAMPLE, dtype=np.int64), shape)
        return {None: (self.target.detach() if torch.is_tensor(self.target) else self.target)[where]}


class StreamPosition(Holder):
    """How far a random number generator or an iterator has advanced."""

    can_write = False

    def read(self) -> dict[Any, Any]:
        if (yielded := getattr(self.target, "_num_yielded", None)) is not None:  # the iterator of a DataLoader
            return {None: yielded}
        frame = getattr(self.target, "gi_frame", None)
        return {None: digest_of(self.target if frame is None else (frame.f_lasti, dict(frame.f_locals)))}

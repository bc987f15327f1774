"""What all kinds of objects have in common (`kinds`)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

Parts = Iterable[tuple[str, object]]

Reduced = tuple[Any, ...]
"""What ``__reduce__`` returns: a function and its arguments."""


class Hooks(NamedTuple):
    """One kind of hooks of an object. The handle of a hook refers to `table`, so that has to stay the same object."""

    name: str
    table: dict[int, Any]
    hooks: list[tuple[int, Any]]


class Checked(NamedTuple):
    """A content that is compared by its checksum."""

    checksum: int
    copy: Any


class Memory(NamedTuple):
    """The numbers in an object, for those who read a checkpoint.

    Attributes
    ----------
    array
        The numbers. It is no copy.
    type, element
        As in the table of a checkpoint (`taskgraph.core.checkpoints.values`).
    whole
        All memory of which they are a part, if a snapshot may contain a copy of that.
    """

    array: NDArray[Any]
    type: str = "array"
    element: str = ""
    whole: NDArray[Any] | None = None


class DevicePlace(NamedTuple):
    """Where the numbers of an object lie on a device: the key of their allocation, and their form there, in bytes."""

    key: tuple[str, int]
    offset: int
    dtype: np.dtype[Any]
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    type: str = "array"
    element: str = ""


class Shard(NamedTuple):
    """The part that this rank has of a distributed array.

    Attributes
    ----------
    local, shape
        The array of this rank, and the shape of the whole.
    indices, ranks
        The indices of `local` in each dimension of the whole, and the ranks that have the whole together. Each is a
        list of the arguments of `range`.
    """

    local: object
    shape: tuple[int, ...]
    indices: Sequence[Sequence[tuple[int, int, int]]]
    ranks: Sequence[tuple[int, int, int]]


class Kind:
    """How objects of some types are saved and restored. The base class saves nothing.

    Attributes
    ----------
    levels
        How many levels of containers `content` makes anew. 0: each task of a process cannot have a content of its own.
    has_attributes
        Whether the content contains the attributes of an object. If not, its `__dict__` is another part of it.
    has_hidden_state
        Whether the state shows only in the content, and not in the parts.
    has_names
        Whether the content consists of variables, by name.
    is_fixed
        Whether the object only refers to others, or its content does not matter.
    is_made_again
        Whether a restarted function makes the content again, so that it is not saved.
    is_tensor
        Whether the object has hooks, and may share its memory with arrays.
    is_generator
        Whether it is a generator of random numbers, which `seed` gives a new stream.
    is_given
        Whether the program has said what belongs to the object, so that nothing else looks into it.
    order
        Objects of a higher order are filled later. The hash of a key may depend on its attributes.
    """

    levels = 0
    has_attributes = True
    has_hidden_state = False
    has_names = False
    is_fixed = False
    is_made_again = False
    is_tensor = False
    is_generator = False
    is_given = False
    order = 0

    def parts(self, value: Any) -> Parts:
        """Return the objects that this one refers to, each with its addition to the path."""
        return ()

    def content(self, value: Any) -> Any:
        """Return the state to save, which may refer to other objects, or None."""
        return None

    def borrow(self, value: Any) -> Any:
        """Return the same as `content`, or something for `fill` that is valid only until the object changes."""
        return self.content(value)

    def hidden(self, value: Any) -> object:
        """Return what the checksum of a hidden state is computed from."""
        return self.content(value)

    def has(self, value: Any, content: Any) -> bool:
        """Return True if an object surely has a content, and that is quick to tell."""
        return False

    def fill(self, value: Any, content: Any) -> None:
        """Restore a saved state in place."""

    def memory(self, value: Any) -> Memory | None:
        """Return the numbers of an object that is an array of some sort, or None."""
        return None

    def is_on_device(self, value: Any) -> bool:
        """Return whether the numbers of an object lie on a device. A boundary does not read them for a checksum."""
        return False

    def some_elements(self, value: Any, count: int) -> Memory | None:
        """Return a copy of at most so many numbers of an object on a device, or None. It allocates nothing there."""
        return None

    def place_on_device(self, value: Any) -> DevicePlace | None:
        """Return where on a device the numbers of an object lie, or None."""
        return None

    def shard(self, value: Any) -> Shard | None:
        """Return which part of a distributed array an object has, or None."""
        return None

    def detached(self, content: Any) -> object:
        """Return an object with the numbers of a saved content, or None. The program's own memory stays as it is."""
        return None

    def numbers(self, value: Any) -> NDArray[Any] | None:
        """Return the numbers of an array of some sort, on the host, or None. They need not be a copy."""
        return None

    def set_numbers(self, value: Any, numbers: NDArray[Any]) -> None:
        """Give an array such numbers. One that the loop has made may get another shape."""

    def seed(self, value: Any, seed: int) -> None:
        """Let a generator begin a new stream, given a number of 128 bits."""

    def check(self, path: str, value: Any) -> None:
        """Raise `Unkeepable` if the content of an object outside of the function means nothing in another process."""

    def items(self, value: Any) -> object:
        """Return the object that tells quickly whether the content has changed (`Seen`). None: there is none."""
        return None

    def hooks(self, value: Any) -> list[Hooks]:
        """Return the hooks that a tensor has now."""
        return []

    def set_hooks(self, value: Any, hooks: Iterable[Hooks]) -> None:
        """Give a tensor these hooks, and no others."""

    def set_aside(self, value: Any) -> Callable[[], None]:
        """Return a function that restores what a task has of a tensor apart from its content."""
        return lambda: None

"""The interface through which objects of any type are saved, and restored in place.

After a failure, the setup code runs again and recreates the program's objects. Other objects may refer to them, so a
restore writes the saved state into these objects instead of replacing them. How to do that depends on the type.

- A *kind* is an instance of `Kind`, and knows how to save and restore some types. `taskgraph.state.objects.kinds` has
the kinds
  for the types of Python and NumPy, and adapters add more.
- The *content* of an object is the state that its kind saves, such as the items of a list. To *fill* an object is to
  restore a content in place.
- The *parts* of an object are the objects that it refers to. Each has a *label*, such as ``.weight`` or ``[3]``, which
  is appended to the object's path to give the path of the part.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph.data_classes import NamedTuple

Parts = Iterable[tuple[str, object]]
"""The objects that an object refers to, as pairs of a label and an object."""

Reduced = tuple[Any, ...]
"""What ``__reduce__`` returns: a function and its arguments."""


class Hooks(NamedTuple):
    """The hooks of one type that are registered on a tensor.

    The handle that removes a hook refers to `table`, so a restore must refill that dictionary instead of replacing it.
    """

    name: str
    table: dict[int, Any]
    hooks: list[tuple[int, Any]]


class Checked(NamedTuple):
    """A copy of an object's content, with a checksum. Comparisons use the checksum instead of the copy."""

    checksum: int
    copy: Any


class Memory(NamedTuple):
    """The elements of an array-like object, in the form that readers of a checkpoint get.

    Attributes
    ----------
    array
        The elements, as a NumPy array that shares the object's memory.
    type, element
        The names of the object's type and of its element type, as recorded in the table of a checkpoint
        (`taskgraph.core.checkpoints.values`).
    whole
        The larger array of which `array` is a view, if a snapshot may contain a copy of that larger array.
    """

    array: NDArray[Any]
    type: str = "array"
    element: str = ""
    whole: NDArray[Any] | None = None


class DevicePlace(NamedTuple):
    """The location of an array on a device: the key of its allocation, and its layout within the allocation.

    `offset` and `strides` are in bytes.
    """

    key: tuple[str, int]
    offset: int
    dtype: np.dtype[Any]
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    type: str = "array"
    element: str = ""


class Shard(NamedTuple):
    """The part of a distributed array that this rank holds.

    Attributes
    ----------
    local, shape
        This rank's array, and the shape of the whole distributed array.
    indices, ranks
        The indices that `local` covers in each dimension of the whole array, and the ranks that together hold the whole
        array. Each set of numbers is given as a list of ``(start, stop, step)`` ranges.
    """

    local: object
    shape: tuple[int, ...]
    indices: Sequence[Sequence[tuple[int, int, int]]]
    ranks: Sequence[tuple[int, int, int]]


class Kind:
    """How objects of some types are saved and restored. The base class saves nothing.

    The *content* of an object is the state that is saved, and its *parts* are the objects that it refers to.

    Attributes
    ----------
    levels
        How many levels of nested containers `content` creates on each call. Two contents are compared by value down to
        this depth, and mostly by identity below it. 0 means that the tasks of a process cannot each have their own
        content of a shared object.
    has_attributes
        Whether the content includes the object's attributes. If not, the object's `__dict__` is treated as an
        additional part.
    has_hidden_state
        Whether the object has state that shows only in its content and not in its parts, such as an iterator's
        position.
    has_names
        Whether the content is a mapping from names to variables, as for a module.
    is_fixed
        Whether the object's own content can be ignored when looking for changes, because the object only refers to
        other objects, or its content does not matter.
    is_made_again
        Whether the program recreates the content when it restarts, so that the content need not be saved.
    is_tensor
        Whether the object is a tensor, which has hooks and may share its memory with arrays.
    is_generator
        Whether the object is a random number generator, which `seed` can reseed.
    is_given
        Whether the program or an adapter has defined what the object's state is. Nothing else then inspects the object.
    order
        Objects with a higher order are filled later. For example, a dictionary is filled after its keys, because the
        hash of a key may depend on the key's attributes.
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
        """Return the objects that `value` refers to, each with the label to append to the path of `value`."""
        return ()

    def content(self, value: Any) -> Any:
        """Return the state to save, or None if there is none. The state may refer to other objects."""
        return None

    def borrow(self, value: Any) -> Any:
        """Return the content, if possible without copying. The result is valid only until `value` changes."""
        return self.content(value)

    def hidden(self, value: Any) -> object:
        """Return the data from which the checksum is computed if `has_hidden_state` is set."""
        return self.content(value)

    def has(self, value: Any, content: Any) -> bool:
        """Return True if a quick test proves that `value` still has this content. False means unknown."""
        return False

    def fill(self, value: Any, content: Any) -> None:
        """Restore a saved state in place."""

    def memory(self, value: Any) -> Memory | None:
        """Return the elements of an array-like object without copying them, or None for other objects."""
        return None

    def is_on_device(self, value: Any) -> bool:
        """Return whether the object's data is on a device. Snapshots do not read such data for a checksum."""
        return False

    def some_elements(self, value: Any, count: int) -> Memory | None:
        """Return a copy of at most `count` elements of an object on a device, or None.

        This must not allocate memory on the device.
        """
        return None

    def place_on_device(self, value: Any) -> DevicePlace | None:
        """Return the location of the object's data on a device, or None."""
        return None

    def shard(self, value: Any) -> Shard | None:
        """Return which part of a distributed array the object holds, or None."""
        return None

    def detached(self, content: Any) -> object:
        """Return a separate array-like object with the data of a saved content, or None.

        Unlike `fill`, this does not modify the memory of the program's objects.
        """
        return None

    def numbers(self, value: Any) -> NDArray[Any] | None:
        """Return the elements of an array-like object in host memory, or None. The result need not be a copy."""
        return None

    def set_numbers(self, value: Any, numbers: NDArray[Any]) -> None:
        """Assign `numbers` to the elements of an array. An array that the loop has created may change its shape."""

    def seed(self, value: Any, seed: int) -> None:
        """Reseed a random number generator with a 128-bit `seed`."""

    def check(self, path: str, value: Any) -> None:
        """Raise `Unkeepable` if the content of a module-level object would be meaningless in another process."""

    def items(self, value: Any) -> object:
        """Return the object that the compiled class `Seen` can watch to detect changes of the content quickly.

        None means that there is no such shortcut.
        """
        return None

    def hooks(self, value: Any) -> list[Hooks]:
        """Return the hooks that a tensor has now."""
        return []

    def set_hooks(self, value: Any, hooks: Iterable[Hooks]) -> None:
        """Replace all hooks of a tensor by `hooks`."""

    def set_aside(self, value: Any) -> Callable[[], None]:
        """Return a function that restores a tensor's per-task state other than its content, such as its hooks.

        The tasks of a process may share a tensor, so this is called whenever another task is about to run.
        """
        return lambda: None

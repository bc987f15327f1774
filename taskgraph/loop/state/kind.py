"""What all kinds of objects have in common (`kinds`)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

from numpy.typing import NDArray

Parts = Iterable[tuple[str, object]]


class Memory(NamedTuple):
    """The numbers in an object, for those who read a checkpoint.

    Attributes
    ----------
    array
        The numbers. It is no copy.
    type, element
        As in the table of a checkpoint (`taskgraph.backends.checkpoint_values`).
    whole
        All memory of which they are a part, if a snapshot may contain a copy of that.
    """

    array: NDArray[Any]
    type: str = "array"
    element: str = ""
    whole: NDArray[Any] | None = None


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
    """

    levels = 0
    has_attributes = True
    has_hidden_state = False
    has_names = False
    is_fixed = False
    is_made_again = False

    def parts(self, value: Any) -> Parts:
        """Return the objects that this one refers to, each with its addition to the path."""
        return ()

    def content(self, value: Any) -> Any:
        """Return the state to save, which may refer to other objects, or None."""
        return None

    def fill(self, value: Any, content: Any) -> None:
        """Restore a saved state in place."""

    def memory(self, value: Any) -> Memory | None:
        """Return the numbers of an object that is an array of some sort, or None."""
        return None

    def check(self, path: str, value: Any) -> None:
        """Raise `Unkeepable` if the content of an object outside of the function means nothing in another process."""

    def items(self, value: Any) -> object:
        """Return the object that tells quickly whether the content has changed (`Seen`). None: there is none."""
        return None

"""The words by which a message about the state names the parts of a program.

Loops and graphs save their objects with the same code, but one has steps and the other has epochs. A message takes
these words from `words` when it is composed.
"""

from __future__ import annotations

from contextvars import ContextVar

from taskgraph.data_classes import NamedTuple


class Words(NamedTuple):
    """The phrases that differ between the kinds of program. The defaults are those of a loop.

    Attributes
    ----------
    instead
        The advice about an object that cannot be saved.
    for_open_file
        How to keep a file open that cannot be saved as it is.
    if_shared
        Follows the advice to register restart files.
    or_store
        Precedes the advice to register the object that holds a value.
    """

    step: str = "step"
    a_step: str = "a step"
    the_loop: str = "the loop"
    in_the_loop: str = "in the loop"
    before_the_loop: str = "before the loop"
    instead: str = (
        "Create it within each step. If it has no state that changes, each step may get it from a function with "
        "functools.cache, but no variable may hold it from step to step"
    )
    for_open_file: str = "use comm.open to write in several steps"
    if_shared: str = " (with collective=True if the ranks share them)"
    or_store: str = "Or store it in an object that is created before the loop. "


OF_LOOPS = Words()

WORDS = ContextVar("words", default=OF_LOOPS)
"""A graph sets this while it reads or writes its objects."""


def words() -> Words:
    """Return the words of the program whose objects this thread is working on."""
    return WORDS.get()

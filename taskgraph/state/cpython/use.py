"""Tell by which names code may read and change objects. This is rough, but quick enough for thousands of functions."""

from __future__ import annotations

import dis
import types
from collections.abc import Iterable
from functools import lru_cache
from itertools import pairwise
from typing import NamedTuple

from taskgraph.state.cpython.bytecode import ATTRIBUTE_LOADS, instructions_of, names_of, occurrences
from taskgraph.state.cpython.flow import code_within


class Use(NamedTuple):
    """What a function does, with the functions within it.

    Attributes
    ----------
    names
        The global variables and the attributes that it uses.
    imports
        The modules that it imports.
    assigned, assigned_globals
        The attributes, and the global variables, that it assigns or deletes.
    assigned_elsewhere
        Those attributes without the ones of `self`.
    assigns_by_text
        Whether it may assign attributes whose names it computes.
    changes_items
        Whether it may change a container.
    """

    names: frozenset[str]
    imports: frozenset[str]
    assigned: frozenset[str]
    assigned_globals: frozenset[str]
    assigned_elsewhere: frozenset[str]
    assigns_by_text: bool
    changes_items: bool


CHANGING = frozenset({
    "add", "append", "appendleft", "clear", "discard", "extend", "extendleft", "fill", "insert", "pop", "popitem",
    "popleft", "remove", "reverse", "rotate", "setdefault", "sort", "subtract", "update", "move_to_end", "heappush",
    "heappop", "insort", "shuffle", "copyto",
})  # fmt: skip
"""Methods and functions that change a container."""

_IN_PLACE = range(13, 26)
"""With these arguments, ``BINARY_OP`` stands for an operator such as ``+=``."""


@lru_cache(20_000)
def use_of(function: types.CodeType) -> Use:
    """Return what the code of a function does."""
    codes = [function, *code_within(function)]
    names = frozenset(name for code in codes for name in code.co_names)
    texts = frozenset(one for code in codes for one in code.co_consts if isinstance(one, str) and one.isidentifier())
    by_text = not names.isdisjoint(("setattr", "delattr", "vars", "__dict__"))
    stores = list(occurrences(codes, "STORE_ATTR", "DELETE_ATTR"))
    set_by_text = texts if by_text else frozenset[str]()
    return Use(
        names=names | texts if by_text or "getattr" in names else names,
        imports=names_of(occurrences(codes, "IMPORT_NAME")),
        assigned=names_of(stores) | set_by_text,
        assigned_globals=names_of(occurrences(codes, "STORE_GLOBAL", "DELETE_GLOBAL")),
        assigned_elsewhere=names_of(one for one in stores if not one.follows_self) | set_by_text,
        assigns_by_text=by_text,
        changes_items=not names.isdisjoint(CHANGING)
        or any(occurrences(codes, "STORE_SUBSCR", "DELETE_SUBSCR", "STORE_SLICE"))
        or any(one.argument in _IN_PLACE for one in occurrences(codes, "BINARY_OP")),
    )


class Access(NamedTuple):
    """What code does with a variable or an attribute.

    Attributes
    ----------
    reads
        Whether it uses the value for anything but to update it. A statistic such as ``calls += 1`` is never read.
    accumulates
        Whether it assigns the variable after it has loaded it, as a counter does.
    """

    reads: bool
    accumulates: bool


_ADDING = frozenset({"add", "append", "appendleft", "extend"})


def access_to(name: str, functions: Iterable[types.CodeType]) -> Access:
    """Return what some functions do with the variables and attributes that have a name."""
    reads = accumulates = False
    for code in {one for function in functions for one in (function, *code_within(function))}:
        if name not in (*code.co_names, *code.co_freevars):
            continue
        instructions = [one for one in instructions_of(code) if one.opname != "EXTENDED_ARG"]
        stores = [one for one in instructions if one.opname.startswith("STORE_")]
        # In ``a.n += 1`` and ``a.n[key] = 1`` the load begins at the same place of the source as the store.
        targets = {_start_of(one) for one in stores} - {None}
        for one, following in pairwise(instructions):
            if one.opname.startswith("LOAD_") and one.opname != "LOAD_CONST" and one.argval == name:
                adds = following.opname in ATTRIBUTE_LOADS and following.argval in _ADDING
                reads = reads or not (adds or _start_of(one) in targets)
                accumulates = accumulates or any(store.argval == name and store.offset > one.offset for store in stores)
    return Access(reads, accumulates)


def _start_of(instruction: dis.Instruction) -> tuple[int | None, int] | None:
    at = instruction.positions
    return None if at is None or at.col_offset is None else (at.lineno, at.col_offset)

"""Summarize the names through which a function may read and change objects.

The search for state inside libraries has to examine thousands of functions. So this analysis is fast but approximate:
it collects names from the bytecode, and does not work out which object each name refers to.
"""

from __future__ import annotations

import dis
import types
from collections import defaultdict
from collections.abc import Iterable
from functools import lru_cache
from itertools import pairwise

from taskgraph.data_classes import NamedTuple
from taskgraph.state.cpython.bytecode import ATTRIBUTE_LOADS, instructions_of, names_of, occurrences
from taskgraph.state.cpython.flow import code_within


class Use(NamedTuple):
    """A summary of what a function and the functions nested in it may do.

    Attributes
    ----------
    names
        The names of the global variables and attributes that the function uses.
    imports
        The modules that it imports.
    assigned, assigned_globals
        The attributes and the global variables, respectively, that it assigns or deletes.
    assigned_elsewhere
        The attributes that it assigns or deletes on objects other than `self`.
    assigns_by_text
        Whether it may assign attributes whose names are given as strings, as with `setattr`. If so, each string
        constant that is an identifier counts as a used and assigned attribute.
    changes_items
        Whether it may modify a container in place.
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
"""The names of methods and functions that modify a container in place."""

_IN_PLACE = range(13, 26)
"""With these arguments, ``BINARY_OP`` stands for an operator such as ``+=``."""


@lru_cache(20_000)
def use_of(function: types.CodeType) -> Use:
    """Return the summary of what the code object `function` may do."""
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
    """What some code does with a variable or an attribute.

    Attributes
    ----------
    reads
        Whether the code uses the value for anything except updating it. A statistic that is only incremented, as in
        ``calls += 1``, does not count as read.
    accumulates
        Whether the code assigns the variable after loading it, as it would for a counter.
    """

    reads: bool
    accumulates: bool


_ADDING = frozenset({"add", "append", "appendleft", "extend"})


def access_to(name: str, functions: Iterable[types.CodeType]) -> Access:
    """Return what `functions` do with all variables and attributes that are called `name`."""
    reads = accumulates = False
    for code in {one for function in functions for one in (function, *code_within(function))}:
        if name not in (*code.co_names, *code.co_freevars):
            continue
        instructions = [one for one in instructions_of(code) if one.opname != "EXTENDED_ARG"]
        stores = [one for one in instructions if one.opname.startswith("STORE_")]
        # In ``a.n += 1`` and ``a.n[key] = 1`` the load starts at the same source position as the store. Such a load
        # only serves the update, so it is not a read.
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


def names_by_line(code: types.CodeType) -> dict[int | None, list[str]]:
    """Return the names of the statement that each line of a module's code belongs to, apart from those of imports."""
    found: dict[int | None, list[str]] = defaultdict(list)
    names: list[str] = []
    for one in dis.get_instructions(code):
        names += [one.argval] if one.opcode in dis.hasname and not one.opname.startswith("IMPORT") else []
        found[one.positions and one.positions.lineno] += names
        if one.opname.startswith(("STORE_", "DELETE_", "POP_")):
            names = []
    return found

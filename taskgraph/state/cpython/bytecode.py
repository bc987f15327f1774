"""Read the bytecode of functions in a form that hides most differences between the versions of Python.

`instructions_of` decodes all instructions, and translates newer ones into their older equivalents. `occurrences` scans
the raw bytes for a few operations, which is fast enough for whole libraries.
"""

from __future__ import annotations

import dis
import re
import sys
from collections.abc import Iterable, Iterator
from types import CodeType

from taskgraph.data_classes import NamedTuple

ATTRIBUTE_LOADS = ("LOAD_ATTR", "LOAD_METHOD")

_OLDER_EQUIVALENTS = {
    "LOAD_FAST_BORROW": "LOAD_FAST",
    "LOAD_SMALL_INT": "LOAD_CONST",
    "NOT_TAKEN": "NOP",
}
"""Maps operations that are new in Python 3.14 to older ones that are equivalent for our analyses."""


def instructions_of(code: CodeType) -> list[dis.Instruction]:
    """Return the instructions of a function, normalized so that each uses at most one variable.

    Since Python 3.13, a superinstruction such as ``STORE_FAST_LOAD_FAST`` combines two operations. It is split in two,
    and the second half gets the offset of the first plus 1. Real instructions have even offsets, so this one is unique.
    """
    found: list[dis.Instruction] = []
    for one in dis.get_instructions(code):
        names = re.findall("[A-Z]+_FAST", one.opname) if isinstance(one.argval, tuple) else []
        if len(names) == 2:
            found += (
                one._replace(opname=name, opcode=dis.opmap[name], argval=variable, offset=one.offset + at)
                for at, (name, variable) in enumerate(zip(names, one.argval, strict=True))
            )
        elif one.opname == "POP_ITER":  # it keeps its opcode, because it pops two values since Python 3.15
            found.append(one._replace(opname="POP_TOP"))
        elif one.opname == "LOAD_COMMON_CONSTANT" and sys.version_info >= (3, 15) and not callable(one.argval):
            found.append(one._replace(opname="LOAD_CONST", opcode=dis.opmap["LOAD_CONST"]))  # such as None or -1
        elif name := _OLDER_EQUIVALENTS.get(one.opname):
            found.append(one._replace(opname=name, opcode=dis.opmap[name]))
        else:
            found.append(one)
    return found


class Occurrence(NamedTuple):
    """An instruction found by `occurrences`. `follows_self` is True if the previous instruction loads ``self``."""

    code: CodeType
    argument: int
    follows_self: bool


def occurrences(codes: Iterable[CodeType], *operations: str) -> Iterator[Occurrence]:
    """Yield the instructions in `codes` whose names are in `operations`. This is much faster than `instructions_of`."""
    for code in codes:
        kinds, arguments = code.co_code[::2], code.co_code[1::2]
        for kind in filter(None, map(dis.opmap.get, operations)):
            at = 0
            while (at := kinds.find(kind, at + 1)) > 0:
                before, high = dis.opname[kinds[at - 1]], arguments[at - 1]
                # A superinstruction has the index of its second variable in the low four bits of its argument.
                variable = high & 15 if before.count("_FAST") == 2 else high
                is_load = before.endswith(("LOAD_FAST", "LOAD_FAST_BORROW"))
                is_self = is_load and variable == 0 and code.co_varnames[0] == "self"
                argument = arguments[at] | (high << 8 if before == "EXTENDED_ARG" else 0)
                if dis.opname[kind] == "IMPORT_NAME" and sys.version_info >= (3, 15):
                    argument >>= 2  # the low bits say whether the import is lazy
                yield Occurrence(code, argument, is_self)


def names_of(found: Iterable[Occurrence]) -> frozenset[str]:
    """Return the names that the `found` instructions refer to. Their arguments must be indices into ``co_names``."""
    return frozenset(instruction.code.co_names[instruction.argument] for instruction in found)

"""Read the bytecode of functions, which differs between the versions of Python."""

from __future__ import annotations

import dis
import re
import sys
from collections.abc import Iterable, Iterator
from types import CodeType
from typing import NamedTuple

ATTRIBUTE_LOADS = ("LOAD_ATTR", "LOAD_METHOD")

_PLAIN = {"LOAD_FAST_BORROW": "LOAD_FAST", "LOAD_SMALL_INT": "LOAD_CONST", "NOT_TAKEN": "NOP", "POP_ITER": "POP_TOP"}
"""Operations of Python 3.14, and the earlier ones that mean the same to a reader."""


def instructions_of(code: CodeType) -> list[dis.Instruction]:
    """Return the instructions of a function, each of which uses one variable at most.

    Since Python 3.13 one instruction may stand for two, as in STORE_FAST_LOAD_FAST. The second of them gets the odd
    offset that follows, where no instruction begins.
    """
    found: list[dis.Instruction] = []
    for one in dis.get_instructions(code):
        names = re.findall("[A-Z]+_FAST", one.opname) if isinstance(one.argval, tuple) else []
        if len(names) == 2:
            found += (
                one._replace(opname=name, opcode=dis.opmap[name], argval=variable, offset=one.offset + at)
                for at, (name, variable) in enumerate(zip(names, one.argval, strict=True))
            )
        elif name := _PLAIN.get(one.opname):
            found.append(one._replace(opname=name, opcode=dis.opmap[name]))
        else:
            found.append(one)
    return found


class Occurrence(NamedTuple):
    """An instruction that `occurrences` has found, and whether the one before it loads ``self``."""

    code: CodeType
    argument: int
    follows_self: bool


def occurrences(codes: Iterable[CodeType], *operations: str) -> Iterator[Occurrence]:
    """Yield the instructions of some kinds. This is much faster than `instructions_of`, which decodes all of them."""
    for code in codes:
        kinds, arguments = code.co_code[::2], code.co_code[1::2]
        for kind in filter(None, map(dis.opmap.get, operations)):
            at = 0
            while (at := kinds.find(kind, at + 1)) > 0:
                before, high = dis.opname[kinds[at - 1]], arguments[at - 1]
                # An instruction that stands for two has the second variable in the low four bits of its argument.
                variable = high & 15 if before.count("_FAST") == 2 else high
                is_load = before.endswith(("LOAD_FAST", "LOAD_FAST_BORROW"))
                is_self = is_load and variable == 0 and code.co_varnames[0] == "self"
                argument = arguments[at] | (high << 8 if before == "EXTENDED_ARG" else 0)
                if dis.opname[kind] == "IMPORT_NAME" and sys.version_info >= (3, 15):
                    argument >>= 2  # the low bits say whether the import is lazy
                yield Occurrence(code, argument, is_self)


def names_of(found: Iterable[Occurrence]) -> frozenset[str]:
    """Return the names that some instructions refer to. Their argument must be a plain index into ``co_names``."""
    return frozenset(instruction.code.co_names[instruction.argument] for instruction in found)

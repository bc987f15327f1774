"""Read the bytecode of functions, which differs between the versions of Python."""

from __future__ import annotations

import dis
import re
from types import CodeType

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

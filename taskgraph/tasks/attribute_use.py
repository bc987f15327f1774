"""Tell from the bytecode what a function does with an attribute that it has just loaded.

``self.buffer[:] = x`` loads ``self.buffer`` as ``self.total += x`` does, but it does not depend on the old content. The
instruction that uses a value is the next one whose source text contains that of the value. That holds in all versions
of Python, whereas the layout of the stack differs.
"""

from __future__ import annotations

import dis
from collections.abc import Sequence
from functools import lru_cache
from types import CodeType
from typing import NamedTuple

from taskgraph.tasks.bytecode import instructions_of

_LOADS = ("LOAD_ATTR", "LOAD_METHOD")
_OVERWRITING_METHODS = ("clear", "fill", "fill_", "zero_", "copy_", "load_state_dict", "seed")
_FORM = ("shape", "dtype", "ndim", "size", "device")


class AttributeUse(NamedTuple):
    """What becomes of an attribute.

    Attributes
    ----------
    labels
        The way from the attribute to the part that is used, such as ``(".layers", "[0]")``. It ends before the first
        index that is no constant.
    overwrites
        True if that part is assigned, or written without regard to its content.
    """

    labels: tuple[str, ...] = ()
    overwrites: bool = False


@lru_cache(1024)
def use_of(code: CodeType, offset: int, name: str) -> AttributeUse | None:
    """Return the use of the attribute that is loaded at an offset. None: only its shape or type is read."""
    instructions = instructions_of(code)
    at = max(index for index, instruction in enumerate(instructions) if instruction.offset <= offset)
    if instructions[at].opname not in _LOADS or instructions[at].argval != name:  # as by `getattr`
        return AttributeUse()
    if at >= 2 and instructions[at - 2].argval == "copyto":
        return AttributeUse(overwrites=True)
    labels: list[str] = []
    is_exact = True
    while (user := _user_of(instructions, at)) is not None:
        instruction, before = instructions[user], instructions[user - 1]
        if _is_subscript(instruction):
            is_exact = is_exact and before.opname == "LOAD_CONST" and isinstance(before.argval, int | str)
            label = f"[{before.argval!r}]"
        elif instruction.opname in (*_LOADS, "STORE_ATTR"):
            if instruction.argval in _FORM:
                return None
            if instruction.argval in _OVERWRITING_METHODS:
                return AttributeUse(tuple(labels), overwrites=True)
            label = f".{instruction.argval}"
        else:
            break
        if is_exact:
            labels.append(label)
        if instruction.opname.startswith("STORE_"):
            return AttributeUse(tuple(labels), overwrites=True)
        at = user
    following = instructions[_through_variable(instructions, at) + 1]
    return AttributeUse(tuple(labels), overwrites=_is_out_argument(following, code))


def _through_variable(instructions: Sequence[dis.Instruction], at: int) -> int:
    """Return where a value is loaded again if it is only given a local name, as in ``buffer = self.buffer``."""
    following = instructions[at + 1]
    if following.opname == "STORE_FAST":
        for index in range(at + 2, len(instructions)):
            if instructions[index].opname.startswith("LOAD_FAST") and instructions[index].argval == following.argval:
                return index
    return at


def _user_of(instructions: Sequence[dis.Instruction], at: int) -> int | None:
    """Return the instruction that uses a value as its first operand, or None if it is used in another way."""
    at = _through_variable(instructions, at)
    span = _span(instructions[at])
    if span is None:
        return None
    for index in range(at + 1, len(instructions)):
        other = _span(instructions[index])
        if other is None or other == span or instructions[index].opname in ("COPY", "EXTENDED_ARG"):
            continue
        if other[0] <= span[0] and span[1] <= other[1]:
            return index if other[0] == span[0] else None
    return None


def _span(instruction: dis.Instruction) -> tuple[tuple[int, int], tuple[int, int]] | None:
    """Return the line and the column at which the source of an instruction begins, and those at which it ends."""
    first, last, start, end = instruction.positions or (None,) * 4
    if first is None or last is None or start is None or end is None:
        return None
    return (first, start), (last, end)


def _is_subscript(instruction: dis.Instruction) -> bool:
    names = ("BINARY_SUBSCR", "BINARY_SLICE", "STORE_SUBSCR", "STORE_SLICE")
    return instruction.opname in names or (instruction.opname == "BINARY_OP" and instruction.argrepr == "[]")


def _is_out_argument(following: dis.Instruction, code: CodeType) -> bool:
    """Return whether a value is the last argument of a call and is named ``out``, given the next instruction."""
    if following.opname not in ("KW_NAMES", "LOAD_CONST") or following.arg is None:
        return False
    names = code.co_consts[following.arg] if following.opname == "KW_NAMES" else following.argval
    return isinstance(names, tuple) and names[-1:] == ("out",)

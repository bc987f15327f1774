"""Find out from the bytecode what a function does with an attribute that it has just loaded.

Both ``self.buffer[:] = x`` and ``self.total += x`` load an attribute, but only the second depends on its old content. A
graph's audit needs this distinction to decide whether an attribute carries state from one epoch to the next.

To follow a loaded value, this module uses each instruction's *span*: the range of source text that it was compiled
from. The instruction that consumes a value is the next one whose span contains the value's span. That holds in all
versions of Python, whereas the layout of the stack differs.

If the value is passed to a function of the program, `uses_of_parameter` finds what that function does with it.
"""

from __future__ import annotations

import dis
from collections.abc import Iterator, Sequence
from functools import lru_cache
from types import CodeType

from taskgraph.data_classes import NamedTuple
from taskgraph.state.cpython.bytecode import ATTRIBUTE_LOADS, instructions_of

_OVERWRITING_METHODS = ("clear", "fill", "fill_", "zero_", "copy_", "load_state_dict", "seed")
_METADATA = ("shape", "dtype", "ndim", "size", "device")
_PART_METHODS = ("parameters", "named_parameters", "buffers", "named_buffers", "state_dict", "items", "values")
"""Methods that return parts of an object without reading the values in those parts."""
_OVERWRITING_CALLS = ("copy_", "load_state_dict", "vector_to_parameters", "copyto")
_UPDATES = ("+=", "-=", "*=", "/=", "//=", "**=", "@=", "^=", "<<=", ">>=")
_VARIABLES = ("LOAD_FAST", "LOAD_FAST_CHECK", "LOAD_DEREF", "LOAD_GLOBAL")
_BEFORE_CALL = ("PRECALL", "KW_NAMES", "LOAD_CONST", "EXTENDED_ARG")
"""Instructions that precede a call and, in some versions of Python, have the span of the whole call."""
_Span = tuple[tuple[int, int], tuple[int, int]]


class Call(NamedTuple):
    """A call that receives the loaded value.

    Attributes
    ----------
    function
        The parts of the function's dotted name, such as ``("self", "load")``. It is empty for a call of one of the
        value's own methods. The method's name is then the last item of `AttributeUse.labels`.
    argument
        The position or the keyword with which the value is passed.
    """

    function: tuple[str, ...]
    argument: int | str


class AttributeUse(NamedTuple):
    """What the code does with a loaded attribute.

    Attributes
    ----------
    labels
        The path from the attribute to the part that is used, such as ``(".layers", "[0]")``. It ends before the first
        index that is not a constant.
    overwrites
        True if that part is assigned, or written without regard to its old content.
    is_doubtful
        True if the code may overwrite that part, but the bytecode does not show whether this happens before any read.
    call
        The call that receives that part, or None.
    updates
        True if that part is the target of an augmented assignment such as ``+=``, whose result changes if it is
        repeated.
    is_test
        True if the code only tests whether the value is None.
    has_variable_index
        True if a variable selects elements of that part, as in ``self.history[epoch]``.
    """

    labels: tuple[str, ...] = ()
    overwrites: bool = False
    is_doubtful: bool = False
    call: Call | None = None
    updates: bool = False
    is_test: bool = False
    has_variable_index: bool = False


ASSIGNMENT = AttributeUse(overwrites=True)
"""The very object that `uses_of_name` gives for an assignment to the name itself."""


@lru_cache(1024)
def use_of(code: CodeType, offset: int, name: str) -> AttributeUse | None:
    """Return the use of the attribute `name` that is loaded at `offset`, or None if only its metadata is read.

    Metadata means attributes such as `shape` and `dtype`.
    """
    instructions = instructions_of(code)
    at = max(index for index, instruction in enumerate(instructions) if instruction.offset <= offset)
    if instructions[at].opname not in ATTRIBUTE_LOADS or instructions[at].argval != name:  # such as a `getattr` call
        return AttributeUse()
    return _use_at(code, instructions, at)


@lru_cache(1024)
def uses_of_parameter(code: CodeType, name: str) -> tuple[AttributeUse, ...]:
    """Return the uses of the parameter `name`, in code order. An overwrite after a branch is marked as doubtful."""
    return tuple(_uses_of_parameter(code, name))


@lru_cache(1024)
def uses_of_variable(code: CodeType, name: str) -> tuple[AttributeUse, ...]:
    """Return the uses of the local or closure variable `name`, also in inner functions. Aliases are not searched."""
    instructions = instructions_of(code)
    loads = [at for at, one in enumerate(instructions) if one.opname in _VARIABLES[:-1] and one.argval == name]
    inner = [one for one in code.co_consts if isinstance(one, CodeType) and name in one.co_freevars]
    uses = filter(None, (_use_at(code, instructions, at) for at in loads))
    return (*uses, *(use for one in inner for use in uses_of_variable(one, name)))


def uses_of_name(code: CodeType, name: str) -> list[AttributeUse]:
    """Return the uses of the global variables and the attributes that have a name, in code order."""
    instructions = instructions_of(code) if name in code.co_names else []
    named = [at for at, one in enumerate(instructions) if one.opcode in dis.hasname and one.argval == name]
    uses = (ASSIGNMENT if "STORE" in instructions[at].opname else _use_at(code, instructions, at) for at in named)
    return list(filter(None, uses))


def _uses_of_parameter(code: CodeType, name: str) -> Iterator[AttributeUse]:
    instructions, has_branched = instructions_of(code), False
    for at, instruction in enumerate(instructions):
        has_branched = has_branched or instruction.opcode in dis.hasjrel
        if instruction.argval != name or instruction.opcode not in (*dis.haslocal, *dis.hasfree):
            continue
        if instruction.offset % 2:
            instructions[at] = _with_corrected_span(instructions, at)
        if not instruction.opname.startswith("LOAD_FAST") or instructions[at + 1].opname == "STORE_FAST":
            yield AttributeUse()  # rebound, aliased or captured by an inner function, so assume that it is read
        elif (use := _use_at(code, instructions, at)) is not None:
            yield use._replace(is_doubtful=use.is_doubtful or (use.overwrites and has_branched))


def _with_corrected_span(instructions: Sequence[dis.Instruction], at: int) -> dis.Instruction:
    """Return the load at the index `at`, which is the second half of a superinstruction, with its span corrected.

    Python 3.13 merges two loads into one instruction, which has only the span of the first. The second variable is
    taken to begin where the next subscript or attribute expression begins, skipping those that begin at the same
    position as an earlier instruction.
    """
    load = instructions[at]
    for index, one in enumerate(instructions[at + 1 :], at + 1):
        if one.offset % 2 or (span := _span(one)) is None:
            break
        starts = (other[0] for other in map(_span, instructions[:index]) if other is not None)
        if (_is_subscript(one) or one.opname in (*ATTRIBUTE_LOADS, "STORE_ATTR")) and span[0] not in starts:
            line, column = span[0]
            return load._replace(positions=dis.Positions(line, line, column, column + len(load.argval)))
    return load


def _use_at(code: CodeType, instructions: Sequence[dis.Instruction], at: int) -> AttributeUse | None:
    """Return the use of the value that the instruction at the index `at` loads, or None if only metadata is read."""
    if at >= 2 and instructions[at - 2].argval == "copyto":
        return AttributeUse(overwrites=True)
    after = [one.opname for one in instructions[at + 1 : at + 3]]
    if after[0].endswith("_NONE") or (after == ["LOAD_CONST", "IS_OP"] and instructions[at + 1].argval is None):
        return AttributeUse(is_test=True)
    labels: list[str] = []
    is_exact, has_variable_index = True, False
    while (user := _user_of(instructions, at)) is not None:
        instruction, before = instructions[user], instructions[user - 1]
        if _is_subscript(instruction):
            is_exact = is_exact and before.opname == "LOAD_CONST" and isinstance(before.argval, int | str)
            has_variable_index |= any(one.opname in _VARIABLES for one in instructions[at + 1 : user])
            label = f"[{before.argval!r}]"
        elif instruction.opname in (*ATTRIBUTE_LOADS, "STORE_ATTR"):
            if instruction.argval in _METADATA:
                return None
            if instruction.argval in _OVERWRITING_METHODS:
                return AttributeUse(tuple(labels), overwrites=True)
            label = f".{instruction.argval}"
            if instruction.argval in _PART_METHODS and _may_overwrite(instructions, user):
                return AttributeUse(tuple(labels), is_doubtful=True)
        else:
            break
        if is_exact:
            labels.append(label)
        if instruction.opname.startswith("STORE_"):
            return AttributeUse(tuple(labels), overwrites=True)
        at = user
    following = instructions[_through_variable(instructions, at) + 1]
    call = _call_with(code, instructions, at) if is_exact else None
    # After ``n = self.n``, the statement ``n += 1`` may change only the local variable.
    is_target = instructions[at + 1].opname != "STORE_FAST"
    updates = is_target and user is not None and instructions[user].argrepr in _UPDATES
    overwrites = _is_out_argument(following, code)
    return AttributeUse(tuple(labels), overwrites, call=call, updates=updates, has_variable_index=has_variable_index)


def _may_overwrite(instructions: Sequence[dis.Instruction], at: int) -> bool:
    """Return whether a function may overwrite tensors or arrays on the line of instruction `at`, or on a later line.

    This looks for calls such as ``copy_``, and for assignments to ``.data``.
    """
    line = (_span(instructions[at]) or ((0, 0),))[0][0]
    later = [one for one in instructions if (span := _span(one)) is not None and span[1][0] >= line]
    has_call = any(one.opcode in dis.hasname and one.argval in _OVERWRITING_CALLS for one in later)
    return has_call or any((one.opname, one.argval) == ("STORE_ATTR", "data") for one in later)


def _call_with(code: CodeType, instructions: Sequence[dis.Instruction], at: int) -> Call | None:
    """Return the call that directly receives the value of instruction `at`, or None.

    Only simple calls are recognized: the function must be a dotted name, and no arguments may be unpacked with ``*`` or
    ``**``.
    """
    spans = [_span(one) for one in instructions]
    if (own := spans[at]) is None:
        return None
    around = (index for index in range(at + 1, len(spans)) if _is_inside(own, spans[index]))
    end = next((index for index in around if instructions[index].opname not in _BEFORE_CALL), None)
    if end is None or instructions[end].opname not in ("CALL", "CALL_KW") or (whole := spans[end]) is None:
        return None
    if own[0] == whole[0]:
        return Call((), 0)
    inside = [(one, span) for one, span in zip(instructions, spans, strict=True) if span and _is_inside(span, whole)]
    function = [one for one, span in inside if span[0] == whole[0] and one.opname != "PUSH_NULL"]
    if (
        not function
        or function[0].opname not in _VARIABLES
        or any(one.opname not in ATTRIBUTE_LOADS for one in function[1:])
    ):
        return None
    after = {span for _, span in inside if span[0] != whole[0]}
    arguments = sorted(span for span in after if not any(_is_inside(span, other) for other in after))
    if own not in arguments or len(arguments) != instructions[end].arg:
        return None
    named = (_keywords(instructions[index], code) for index in range(at + 1, end) if spans[index] == whole)
    keywords = next(filter(None, named), ())
    places = [*range(len(arguments) - len(keywords)), *keywords]
    return Call(tuple(one.argval for one in function), places[arguments.index(own)])


def _is_inside(inner: _Span, outer: _Span | None) -> bool:
    return outer is not None and inner != outer and outer[0] <= inner[0] and inner[1] <= outer[1]


def _through_variable(instructions: Sequence[dis.Instruction], at: int) -> int:
    """Follow a value through a local alias, as in ``buffer = self.buffer``.

    Return the index of the next load of the alias, or `at` itself if the value of that instruction gets no alias.
    """
    following = instructions[at + 1]
    if following.opname == "STORE_FAST":
        for index in range(at + 2, len(instructions)):
            if instructions[index].opname.startswith("LOAD_FAST") and instructions[index].argval == following.argval:
                return index
    return at


def _user_of(instructions: Sequence[dis.Instruction], at: int) -> int | None:
    """Return the index of the instruction whose first operand is the value of instruction `at`, or None."""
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


def _span(instruction: dis.Instruction) -> _Span | None:
    """Return the line and column at which an instruction's source begins, and those at which it ends, or None."""
    first, last, start, end = instruction.positions or (None,) * 4
    if first is None or last is None or start is None or end is None:
        return None
    return (first, start), (last, end)


def _is_subscript(instruction: dis.Instruction) -> bool:
    names = ("BINARY_SUBSCR", "BINARY_SLICE", "STORE_SUBSCR", "STORE_SLICE")
    return instruction.opname in names or (instruction.opname == "BINARY_OP" and instruction.argrepr == "[]")


def _is_out_argument(following: dis.Instruction, code: CodeType) -> bool:
    """Return whether a value is passed as ``out=``, last in a call. `following` is the instruction after its load."""
    return _keywords(following, code)[-1:] == ("out",)


def _keywords(instruction: dis.Instruction, code: CodeType) -> tuple[int | str, ...]:
    """Return the names of a call's keyword arguments if `instruction` provides them, or else an empty tuple."""
    if instruction.opname not in ("KW_NAMES", "LOAD_CONST") or instruction.arg is None:
        return ()
    names = code.co_consts[instruction.arg] if instruction.opname == "KW_NAMES" else instruction.argval
    return names if isinstance(names, tuple) else ()

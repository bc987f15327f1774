"""Analyze the control flow of a function that contains a loop, using its bytecode.

The state of a loop consists of the *live* local variables: those that may be read later, before they are assigned
again. Other locals need not be saved, such as a file that only the setup code reads. This module finds the live
variables, and also the ways in which a program can leave a loop.

An *offset* is an instruction's position in bytes, as in `frame.f_lasti`. An *index* is its position in the list of
instructions. The *head* of a loop is the offset of its ``FOR_ITER`` instruction, which fetches the next item. A *step*
is one iteration of the loop.
"""

from __future__ import annotations

import dis
import inspect
import sys
from collections.abc import Iterator
from functools import lru_cache
from types import CodeType

from taskgraph.state.cpython.bytecode import instructions_of

_ENDS = frozenset({"RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE"})
SEE_ALL = frozenset({"locals", "vars", "dir", "eval", "exec"})
"""The names of built-in functions that can access all local variables of their caller."""
_OF_MODULE = ("LOAD_NAME", "STORE_NAME", "DELETE_NAME")
_ALWAYS_JUMP = ("JUMP_FORWARD", "JUMP_BACKWARD")


@lru_cache(256)
def live_after(code: CodeType, offset: int) -> frozenset[str]:
    """Return the variables that are live after an instruction: they may be read before they are assigned again.

    Parameters
    ----------
    code
        The code of the function.
    offset
        The offset of the current instruction, `frame.f_lasti`.
    """
    return _live_after(code, offset, *_flow(code))


def _live_after(
    code: CodeType, offset: int, instructions: list[dis.Instruction], follow: list[set[int]]
) -> frozenset[str]:
    """Compute `live_after` by backward data-flow analysis. `follow` has the successors of each instruction."""
    if _sees_all(instructions):
        own = code.co_varnames + code.co_cellvars + code.co_freevars
        return frozenset(own if code.co_flags & inspect.CO_OPTIMIZED else code.co_names)
    reads, writes = zip(*map(_accesses, instructions), strict=True)
    live: list[frozenset[str]] = [frozenset()] * len(instructions)
    changed = True
    while changed:
        changed = False
        for at in reversed(range(len(instructions))):
            found = reads[at] | (frozenset().union(*(live[other] for other in follow[at])) - writes[at])
            if found != live[at]:
                live[at], changed = found, True
    here = max(at for at, instruction in enumerate(instructions) if instruction.offset <= offset)
    return frozenset().union(*(live[other] for other in follow[here]))


def set_by_next_step(code: CodeType, head: int) -> frozenset[str]:
    """Return the variables that are live at `head`, but that the next step normally assigns before it reads them.

    "Normally" assumes that the next step takes place, that no exception is raised, and that every ``for`` loop runs at
    least once.
    """
    instructions, follow = _flow(code)
    follow = [{at for at in some if instructions[at].opname != "PUSH_EXC_INFO"} for some in follow]
    for at, instruction in enumerate(instructions):
        if instruction.opname == "FOR_ITER":
            entry = max(before for before in range(at) if instructions[before].opname != "EXTENDED_ARG")
            follow[entry] = follow[entry] - {entry + 1} | {at + 1}
    here = max(at for at, one in enumerate(instructions) if one.offset <= head)
    if instructions[here].opname != "FOR_ITER":
        return frozenset()
    body = instructions[here + 1]
    return live_after(code, head) - _live_after(code, body.offset, instructions, follow) - _accesses(body)[0]


def _sees_all(instructions: list[dis.Instruction]) -> bool:
    """Return whether a function may look up its variables dynamically, for example through `locals` or `eval`."""
    return any(
        (one.opname == "LOAD_GLOBAL" and one.argval in SEE_ALL)
        or (one.opname == "LOAD_NAME" and one.argval in (*SEE_ALL, "globals"))
        for one in instructions
    )


@lru_cache(256)
def rebound_after(code: CodeType, offset: int) -> frozenset[str]:
    """Return the variables in closure cells that may be assigned after the instruction at `offset`."""
    return assigned_after(code, offset).intersection(code.co_cellvars + code.co_freevars)


@lru_cache(256)
def assigned_after(code: CodeType, offset: int) -> frozenset[str]:
    """Return the variables that may be assigned after the instruction at `offset`."""
    instructions, follow = _flow(code)
    todo = list(follow[_index_at(code, offset)])
    seen: set[int] = set()
    while todo:
        at = todo.pop()
        if at not in seen:
            seen.add(at)
            todo += follow[at]
    return frozenset().union(*(_accesses(instructions[at])[1] for at in seen))


_RECEIVES = frozenset(
    {"recv", "Recv", "probe", "Probe", "mprobe", "Mprobe", "wait", "Wait", "waitany", "Waitany", "waitsome", "Waitsome"}
)
_LOADS = ("LOAD_", "PUSH_NULL", "KW_NAMES", "PRECALL", "BUILD_TUPLE", "BUILD_LIST", "CACHE", "EXTENDED_ARG", "NOP")


@lru_cache(256)
def begins_with_receive(code: CodeType, loop: int, offset: int) -> bool:
    """Return whether the current call is a receive, and is the first thing that the step does.

    Probes and waits count as receives. Only loads of the call's arguments may precede the call.

    Parameters
    ----------
    loop
        The head of the loop.
    offset
        The offset of the current instruction.
    """
    instructions, _ = _flow(code)
    start, here = _index_at(code, loop) + 1, _index_at(code, offset)
    if here <= start or not instructions[start].opname.startswith("STORE_FAST"):  # it stores the loop variable
        return False
    before = instructions[start + 1 : here]
    if any(one.is_jump_target for one in before):  # an inner loop may have jumped back, after doing other work
        return False
    called = [one.argval for one in before if _loads_method(one)][-1:]
    return not _RECEIVES.isdisjoint(called) and all(one.opname.startswith(_LOADS) for one in before)


def _loads_method(instruction: dis.Instruction) -> bool:
    """Return whether an instruction loads an attribute in order to call it."""
    has_flag = sys.version_info >= (3, 12) and instruction.opname == "LOAD_ATTR" and (instruction.arg or 0) & 1
    return bool(has_flag) or instruction.opname == "LOAD_METHOD"


@lru_cache(256)
def assigned(code: CodeType) -> frozenset[str]:
    """Return the variables of enclosing functions that `code` assigns through ``nonlocal``."""
    stores = {one.argval for one in instructions_of(code) if one.opname == "STORE_DEREF"}
    return frozenset(stores.intersection(code.co_freevars))


@lru_cache(256)
def name_of_loop(code: CodeType, offset: int) -> str:
    """Return a name for the call of ``steps`` at `offset`, such as "loop 1 of 2 in main"."""
    calls = [
        instruction.offset
        for instruction in instructions_of(code)
        if instruction.opname in ("LOAD_METHOD", "LOAD_ATTR") and instruction.argval == "steps"
    ]
    before = sum(call <= offset for call in calls)
    return f"loop {before} of {len(calls)} in {code.co_qualname}"


@lru_cache(256)
def _flow(code: CodeType) -> tuple[list[dis.Instruction], list[set[int]]]:
    """Return the control-flow graph: all instructions, and for each the indices of its possible successors.

    The successors of an instruction include its exception handler.
    """
    instructions = instructions_of(code)
    place = {instruction.offset: at for at, instruction in enumerate(instructions)}
    follow: list[set[int]] = [set() for _ in instructions]
    for at, instruction in enumerate(instructions):
        name = instruction.opname
        if name not in _ENDS and not name.startswith(_ALWAYS_JUMP) and at + 1 < len(instructions):
            follow[at].add(at + 1)
        if instruction.opcode in dis.hasjrel or instruction.opcode in dis.hasjabs:
            follow[at].add(place[instruction.argval])
    for entry in dis._parse_exception_table(code):  # type: ignore[attr-defined]
        for at, instruction in enumerate(instructions):
            if entry.start <= instruction.offset < entry.end:
                follow[at].add(place[entry.target])
    return instructions, follow


def _accesses(instruction: dis.Instruction) -> tuple[frozenset[str], frozenset[str]]:
    """Return the local variables that an instruction reads, and those that it assigns."""
    name, value = instruction.opname, instruction.argval
    if "_FAST" not in name and "_DEREF" not in name and "_CLOSURE" not in name and name not in _OF_MODULE:
        return frozenset(), frozenset()
    if name.startswith("STORE"):
        return frozenset(), frozenset({value})
    return frozenset({value}), frozenset()


def code_within(code: CodeType) -> Iterator[CodeType]:
    """Yield the code of all functions and classes that are defined within `code`, at any depth."""
    for one in code.co_consts:
        if isinstance(one, CodeType):
            yield one
            yield from code_within(one)


_SKIPPED = frozenset({"POP_TOP", "NOP", "END_FOR", "EXTENDED_ARG", "CACHE"})
_MAX_DUPLICATED = 8


def _continuation_at(code: CodeType, index: int) -> object:
    """Return a key for the code that runs from the instruction at `index`. Equal keys mean the same continuation.

    Unconditional jumps and the cleanup at the end of a loop are skipped. The key is normally the index of the next
    instruction after those. But the compiler may duplicate a short block that ends in a return, instead of jumping to
    it. The key of such a block is its sequence of instructions, which is equal for all copies.
    """
    instructions, follow = _flow(code)
    while instructions[index].opname in _SKIPPED or instructions[index].opname.startswith(_ALWAYS_JUMP):
        jumps = instructions[index].opname not in _SKIPPED
        index = (
            next(to for to in follow[index] if instructions[to].offset == instructions[index].argval)
            if jumps
            else index + 1
        )
    way = [(one.opname, repr(one.argval)) for one in instructions[index : index + _MAX_DUPLICATED]]
    returns = next((last for last, (name, _) in enumerate(way) if name.startswith(("RETURN_", "POP_JUMP"))), None)
    return index if returns is None or not way[returns][0].startswith("RETURN_") else tuple(way[: returns + 1])


def _index_at(code: CodeType, offset: int) -> int:
    """Return the index of the instruction at `offset`. The offset may point into the instruction's inline cache."""
    instructions, _ = _flow(code)
    return max(at for at, instruction in enumerate(instructions) if instruction.offset <= offset)


def _continuation_after(code: CodeType, head: int) -> object:
    """Return the key of the code that runs after the last step of the loop at `head`."""
    instructions, _ = _flow(code)
    return _continuation_at(code, _index_at(code, instructions[_index_at(code, head)].argval))


def is_left_as_at_its_end(code: CodeType, head: int, offset: int) -> bool:
    """Return whether a loop that is left at `offset` continues with the same code as after its last step.

    That is true of a `break`, unless the loop has an `else`. It is not true of a `return` or an exception.

    Parameters
    ----------
    code
        The code of the function.
    head
        The offset of the instruction that fetches the next step.
    offset
        The offset of the instruction that leaves the loop.
    """
    is_closed = _flow(code)[0][_index_at(code, offset)].opname in ("YIELD_VALUE", "RESUME")  # a generator being closed
    return not is_closed and _continuation_after(code, head) == _continuation_at(code, _index_at(code, offset))


def is_left_on_purpose(code: CodeType, offset: int) -> bool:
    """Return whether a loop is left at `offset` by `break` or `return`, and not by an exception.

    Both statements discard the loop's iterator with ``POP_TOP``.
    """
    return _flow(code)[0][_index_at(code, offset)].opname == "POP_TOP"


@lru_cache(256)
def last_exit(code: CodeType, head: int) -> int:
    """Return the last line in the loop at `head` from which a step can still reach a `break` or `return` out of it.

    The result is 0 if the loop has no such exit, and `sys.maxsize` if the function is a generator.
    """
    if code.co_flags & inspect.CO_GENERATOR:  # the caller may close the generator, which leaves the loop
        return sys.maxsize
    instructions, follow = _flow(code)
    first, depths, handlers = _index_at(code, head), _depths(code), _handlers(code)
    # Search forward through one step, recording predecessors. The loop has been left when its iterator is no longer on
    # the stack. Then search backward from the exits.
    before: dict[int, list[int]] = {first + 1: []}
    todo, exits = [first + 1], []
    while todo:
        at = todo.pop()
        if instructions[at].opname.startswith("RETURN_") or depths[at] < depths[first]:
            exits += before[at]
            continue
        for to in follow[at] - {first}:
            if to not in handlers or handlers[to][0] >= depths[first]:
                if to not in before:
                    todo.append(to)
                before.setdefault(to, []).append(at)
    leading: set[int] = set()
    while exits:
        leading.add(at := exits.pop())
        exits += set(before[at]) - leading
    places = (instructions[at].positions for at in leading)
    return max((place.lineno or 0 for place in places if place is not None), default=0)


@lru_cache(256)
def may_be_left_otherwise(code: CodeType, head: int) -> bool:
    """Return whether the program may leave the loop at `head` and continue with other code than after its last step."""
    if code.co_flags & inspect.CO_GENERATOR:  # the caller may close the generator, which leaves the loop
        return True
    instructions, follow = _flow(code)
    first, end, depths, handlers = (
        _index_at(code, head),
        _continuation_after(code, head),
        _depths(code),
        _handlers(code),
    )
    todo, seen = [first + 1], {first}
    while todo:
        at = todo.pop()
        if instructions[at].opname.startswith("RETURN_"):
            return True
        seen.add(at)
        for to in follow[at]:
            kept = handlers[to][0] if to in handlers else depths[to]
            if kept >= depths[first]:  # the iterator of the loop is still on the stack
                todo += {to} - seen
            elif _may_return(code, to) if to in handlers else _continuation_at(code, to) != end:
                return True
    return False


@lru_cache(256)
def may_catch(code: CodeType, offset: int) -> bool:
    """Return whether a function may catch an exception from the call at `offset`, and continue without raising."""
    handlers = _handlers(code)
    return any(_may_return(code, to) for to in _flow(code)[1][_index_at(code, offset)] if to in handlers)


def _may_return(code: CodeType, start: int) -> bool:
    """Return whether some path from the instruction with the index `start` leads to a return."""
    instructions, follow = _flow(code)
    todo, seen = [start], set[int]()
    while todo:
        at = todo.pop()
        seen.add(at)
        if instructions[at].opname.startswith("RETURN_"):
            return True
        todo += follow[at] - seen
    return False


def _handlers(code: CodeType) -> dict[int, tuple[int, int]]:
    """Map the index of each exception handler to the depth to which the stack is unwound, and the number of pushes.

    Before it enters the handler, the interpreter pushes the exception, and for some handlers also the current offset.
    """
    table = dis._parse_exception_table(code)  # type: ignore[attr-defined]
    return {_index_at(code, entry.target): (entry.depth, entry.lasti + 1) for entry in table}


def _depths(code: CodeType) -> dict[int, int]:
    """Return the depth of the value stack before each reachable instruction, by index."""
    instructions, follow = _flow(code)
    depths, handlers, todo = {0: 0}, _handlers(code), [0]
    while todo:
        at = todo.pop()
        one = instructions[at]
        for to in follow[at] - depths.keys():
            effect = dis.stack_effect(one.opcode, one.arg, jump=to != at + 1)
            depths[to] = sum(handlers[to]) if to in handlers else depths[at] + effect
            todo.append(to)
    return depths


def _is_anonymous(code: CodeType) -> bool:
    return code.co_name.startswith("<") and code.co_name != "<module>"


@lru_cache(256)
def is_loop(code: CodeType, offset: int) -> bool:
    """Return whether the instruction at `offset` gets the iterator of a ``for`` statement.

    Loops in comprehensions and in asynchronous functions do not count.
    """
    if code.co_flags & _ASYNCHRONOUS or _is_anonymous(code):
        return False
    here = [one.opname for one in instructions_of(code) if one.offset >= offset and one.opname != "EXTENDED_ARG"]
    return here[:2] == ["GET_ITER", "FOR_ITER"]


@lru_cache(256)
def iterated_over(code: CodeType, offset: int) -> tuple[str, ...]:
    """Return the parts of the dotted name that a ``for`` loop iterates over, or calls to get its iterable.

    For ``for step in comm.steps(9)``, the result is ``("comm", "steps")``. It is empty if the expression does not begin
    with a name. `offset` is the head of the loop.
    """
    instructions, _ = _flow(code)
    at = _index_at(code, offset)
    before = next((one.opname for one in reversed(instructions[:at]) if one.opname != "EXTENDED_ARG"), "")
    if _is_anonymous(code) or before != "GET_ITER" or instructions[at].opname != "FOR_ITER":
        return ()  # a comprehension
    depths = _depths(code)
    # The expression ends at GET_ITER, which since Python 3.15 pushes an index besides the iterator.
    end = max(one for one in range(at) if instructions[one].opname == "GET_ITER")
    first = max(one for one, depth in depths.items() if one < end and depth < depths[end])
    names: list[str] = []
    for one in instructions[first:at]:
        is_name = one.opname.startswith(("LOAD_ATTR", "LOAD_METHOD") if names else "LOAD_")
        if is_name and isinstance(one.argval, str):
            names.append(one.argval)
        elif names or one.opname != "PUSH_NULL":
            break
    return tuple(names)


@lru_cache(256)
def variables_of_loops(code: CodeType, offset: int) -> tuple[str, ...]:
    """Return the loop variables of all ``for`` loops that enclose the instruction at `offset`."""
    instructions = instructions_of(code)
    names: list[str] = []
    for at, one in enumerate(instructions):
        if one.opname == "FOR_ITER" and one.offset < offset < one.argval:
            for target in instructions[at + 1 :]:
                if target.opname.startswith("STORE_"):
                    names.append(target.argval)
                elif not target.opname.startswith(("UNPACK_", "EXTENDED_ARG")):
                    break
    return tuple(names)


@lru_cache(256)
def targets_of_loop(code: CodeType, head: int) -> tuple[str, ...]:
    """Return the variables to which the ``for`` loop at `head` assigns each item.

    The result is empty if any target is not a plain variable, as in ``for self.step in ...``.
    """
    following = (one for one in instructions_of(code) if one.offset >= head and one.opname != "EXTENDED_ARG")
    if getattr(next(following, None), "opname", "") != "FOR_ITER":
        return ()
    names: list[str] = []
    wanted = 1
    for one in following:
        if one.opname == "UNPACK_SEQUENCE":
            wanted += one.argval - 1
        elif one.opname.startswith("STORE_"):
            names.append(one.argval)
        else:
            return ()
        if len(names) >= wanted:
            break
    return tuple(names[:wanted])


_ASYNCHRONOUS = inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR

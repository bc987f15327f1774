"""Find out from bytecode which names a function uses, and whether it reads, assigns or imports them.

These queries let taskgraph find the variables that a function can reach or change, without running the function and
without its source.
"""

from __future__ import annotations

import sys
import types
from collections.abc import Iterable, Iterator, Mapping
from itertools import pairwise, takewhile
from typing import Any

from taskgraph.state.cpython.bytecode import ATTRIBUTE_LOADS, instructions_of, names_of, occurrences


def constants_loaded(code: types.CodeType) -> list[object]:
    """Return the constants that a function loads. Unlike ``co_consts``, these do not include its docstring."""
    return [argument for name, argument in _operations(code) if name == "LOAD_CONST"]


def numbers_in(code: types.CodeType) -> list[Any]:
    """Return the different numbers in a function, in order. Since Python 3.14, ``co_consts`` lacks small integers."""
    return list({repr(one): one for one in constants_loaded(code) if isinstance(one, int | float)}.values())


def globals_read(code: types.CodeType) -> Iterator[tuple[str, str | None]]:
    """Yield each global variable that `code` reads, with an attribute: "b" for ``a.b``, and None for a bare ``a``."""
    for (name, variable), (then, attribute) in pairwise(_operations(code)):
        if name == "LOAD_GLOBAL":
            yield variable, attribute if then in ATTRIBUTE_LOADS else None


def globals_loaded(code: types.CodeType) -> list[str]:
    """Return the names that `globals_read` yields, in the same order, but much faster."""
    return [code.co_names[one.argument >> 1] for one in occurrences([code], "LOAD_GLOBAL")]  # the low bit is a flag


def modules_imported(codes: Iterable[types.CodeType]) -> list[types.ModuleType]:
    """Return the modules that `codes` import by an absolute name, as far as they are already loaded."""
    names = sorted(names_of(occurrences(codes, "IMPORT_NAME")))
    return [sys.modules[name] for name in names if issubclass(type(sys.modules.get(name)), types.ModuleType)]


def read_by_module(code: types.CodeType) -> set[str]:
    """Return the variables that the code of a module reads outside of its functions."""
    return set(names_of(occurrences([code], "LOAD_NAME")))


def globals_assigned(code: types.CodeType) -> set[str]:
    """Return the global variables that a function assigns."""
    return set(names_of(occurrences([code], "STORE_GLOBAL")))


def globals_given_attributes(code: types.CodeType) -> set[str]:
    """Return the global variables on which a function sets an attribute, such as `config` in ``config.rate = 1``."""
    pairs = pairwise(_operations(code) if any(occurrences([code], "STORE_ATTR")) else [])
    return {variable for (name, variable), (then, _) in pairs if (name, then) == ("LOAD_GLOBAL", "STORE_ATTR")}


def attributes_assigned(code: types.CodeType) -> set[str]:
    """Return the names of the attributes that `code` assigns on any object."""
    return set(names_of(occurrences([code], "STORE_ATTR")))


def names_used(code: types.CodeType, names: Mapping[str, Any]) -> Iterator[str]:
    """Yield the attribute names that `code` reads or imports, and the names of the global functions that it uses.

    `names` is the namespace of its module. A function or class is reported by its ``__name__``, and not by an alias.
    """
    for name, argument in _operations(code):
        if name in (*ATTRIBUTE_LOADS, "IMPORT_FROM"):
            yield argument
        elif name in ("LOAD_GLOBAL", "LOAD_NAME") and issubclass(type(names.get(argument)), _NAMED):
            yield names[argument].__name__


_NAMED = types.FunctionType, types.BuiltinFunctionType, type


def targets_of_import(frame: types.FrameType) -> list[tuple[str, str]]:
    """Return the pairs ``(name, target)`` of the statement ``from ... import name as target`` that `frame` executes.

    They are read from the bytecode, because `__import__` does not receive the targets.
    """
    following = _operations(frame.f_code, after=frame.f_lasti)
    own = takewhile(lambda one: one[0] in ("IMPORT_FROM", "STORE_NAME", "STORE_GLOBAL"), following)
    return [(imported, target) for (name, imported), (_, target) in pairwise(own) if name == "IMPORT_FROM"]


def loaded_after(code: types.CodeType, offset: int) -> Iterator[tuple[bool, str, str]]:
    """Yield the global and enclosed variables that `code` loads behind an offset, unless it assigns them first.

    Each item says whether the variable is global, and has its name and the part that is used: ".b" for ``a.b``, "[b"
    for ``a["b"]``, or else nothing.
    """
    assigned, operations = set(), [*_operations(code, after=offset), ("", "")]
    for (name, argument), (then, part), (last, _) in zip(operations, operations[1:], operations[2:], strict=False):
        if name in ("STORE_GLOBAL", "STORE_NAME", "STORE_DEREF"):
            assigned.add(argument)
        elif name in ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_DEREF") and argument not in assigned:
            is_item = then == "LOAD_CONST" and type(part) is str and last.startswith(("BINARY_", "STORE_SUBSCR"))
            yield name != "LOAD_DEREF", argument, f"[{part}" if is_item else f".{part}" * (then in ATTRIBUTE_LOADS)
        elif isinstance(argument, types.CodeType) and argument.co_name.endswith(("comp>", "<genexpr>")):
            yield from (one for one in loaded_after(argument, -1) if one[1] not in assigned)


def attribute_uses(code: types.CodeType, names: frozenset[str]) -> Iterator[tuple[str, bool]]:
    """For each load of one of some attributes, yield the name of its owner, and whether it is called as a method."""
    for owner, one in pairwise([] if names.isdisjoint(code.co_names) else instructions_of(code)):
        if one.opname in ATTRIBUTE_LOADS and one.argval in names:
            yield str(owner.argval), one.opname == "LOAD_METHOD" or "NULL|self" in one.argrepr


def may_wait_for_lock(frame: types.FrameType) -> bool:
    """Return whether `frame` is currently entering a ``with`` block, or calling a method named `acquire`."""
    begun = list(takewhile(lambda one: one.offset <= frame.f_lasti, instructions_of(frame.f_code)))
    is_acquired = begun[-1].opname.startswith("CALL") and any(one.argval == "acquire" for one in begun[-5:])
    enters = [(one.opname, one.argrepr) for one in begun[-2:-1]] == [("LOAD_SPECIAL", "__enter__")]  # since 3.14
    return is_acquired or enters or begun[-1].opname == "BEFORE_WITH"


def _operations(code: types.CodeType, after: int = -1) -> list[tuple[str, Any]]:
    """Return the operation name and the argument of each instruction whose offset is greater than `after`."""
    following = (one for one in instructions_of(code) if one.offset > after)
    return [(one.opname, one.argval) for one in following if one.opname != "EXTENDED_ARG"]


def objects_loaded(codes: Iterable[types.CodeType], names: Mapping[str, Any]) -> Iterator[object]:
    """Yield the global objects that `codes` load, including attributes of modules, such as `np.random.normal`.

    `codes` are a function and the functions nested in it, and `names` is the namespace of their module. One value is
    yielded for each instruction: None if the instruction loads no known object.
    """
    shared: dict[str, object] = {}
    for code in codes:
        own: dict[str, object] = {}
        module: object = None
        value: object = None
        for name, argument in _operations(code):
            variables = shared if name.endswith("_DEREF") else own
            if name == "LOAD_GLOBAL":
                value = names.get(argument)
            elif name == "IMPORT_NAME":
                value = module = sys.modules.get(argument)
            elif name == "IMPORT_FROM":
                value = getattr(module, argument, None)
            elif name in ATTRIBUTE_LOADS:
                value = getattr(value, argument, None) if isinstance(value, types.ModuleType) else None
            elif name in ("STORE_FAST", "STORE_DEREF"):
                variables[argument] = value
            else:
                value = variables.get(argument) if name in ("LOAD_FAST", "LOAD_DEREF") else None
            yield value


def changed_outside(code: types.CodeType, function: types.CodeType) -> str | None:
    """Return the name of a global variable, or of a variable enclosing `function`, that `code` assigns, or None.

    `code` is the code of `function` itself, or of a function nested in it.
    """
    for name, argument in _operations(code):
        if name == "STORE_GLOBAL" or (name == "STORE_DEREF" and argument in function.co_freevars):
            return str(argument)
    return None


def changed_argument(code: types.CodeType) -> str | None:
    """Return an argument's attribute that a function assigns, such as "self.calls", or None.

    An argument is ignored if the function rebinds its name, since the name may then refer to another object.
    """
    instructions = _operations(code)
    assigned = {argument for name, argument in instructions if name in ("STORE_FAST", "STORE_DEREF")}
    arguments = set(code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]) - assigned
    for (name, argument), (then, attribute), (last, changed) in zip(
        instructions, instructions[1:], instructions[2:], strict=False
    ):
        if name in ("LOAD_FAST", "LOAD_DEREF") and argument in arguments:
            if then == "STORE_ATTR":
                return f"{argument}.{attribute}"
            if then == "COPY" and last == "LOAD_ATTR":  # as in `self.calls += 1`
                return f"{argument}.{changed}"
    return None

"""Find out what the code that makes an attribute on its first use reads and assigns, without running it.

If that code reads only constants, then a failure that resets the attribute loses nothing: the next use makes the same
value again. The code is a guard's block (`taskgraph.state.guards`) or a `cached_property`, with the functions of the
program that it calls. Whether its inputs are constant is for the caller to decide.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from taskgraph.core.system.origin import is_of_program
from taskgraph.state.guards import Guard, Source, assigned_in, attributes_written, guards_in, nodes_in, source_of

OF_FORM = ("len", "shape", "ndim", "size", "empty_like", "zeros_like", "ones_like", "full_like")
"""These functions do not read the elements of an array."""
_FORM = (".shape", ".ndim", ".size", ".dtype", ".device")
_OF_MOMENT = frozenset({"time", "datetime", "random", "secrets", "uuid", "getpid", "urandom", "perf_counter"})
"""A global name, or an attribute of one, that gives another value each time."""
_SEEDED = ("default_rng", "RandomState", "Random")
_DEPTH = 3


class Input(NamedTuple):
    """A value that a recipe reads.

    Attributes
    ----------
    variable, labels
        How the code reaches the value: a variable, and attributes such as ``.grid``.
    objects
        The value of the variable, and what the labels lead to, as far as that needs no call.
    module
        The namespace of a global variable, and None for any other.
    """

    variable: str
    labels: tuple[str, ...]
    objects: tuple[Any, ...]
    module: Mapping[str, object] | None = None

    @property
    def is_global(self) -> bool:
        """Whether the variable is a global one."""
        return self.module is not None


class FirstUseRecipe(NamedTuple):
    """How an attribute of an object is made on its first use.

    Attributes
    ----------
    assigned
        The attributes of the object that are made together.
    final
        Those of them that no other code is seen to change.
    has_unknown_inputs
        Whether it also reads what is not in `inputs`, such as a clock.
    """

    assigned: frozenset[str]
    final: frozenset[str]
    inputs: Sequence[Input]
    has_unknown_inputs: bool
    guard: Guard | None = None

    @property
    def is_memo(self) -> bool:
        """Whether it makes one item of a dictionary."""
        return self.guard is not None and self.guard.key is not None


def recipes_of(owner: object) -> dict[str, FirstUseRecipe]:
    """Return the recipes in the class of an object, by attribute. No other method reads one of them unguarded."""
    members = {name: one for base in reversed(type(owner).__mro__) for name, one in vars(base).items()}
    methods = {
        name: (function, source)
        for name, member in members.items()
        if (function := _function_of(member)) and function.__code__.co_argcount
        if (source := source_of(function.__code__)) is not None
    }
    found = {}
    for name, (function, source) in methods.items():
        variables = {function.__code__.co_varnames[0]: owner}
        if isinstance(members[name], cached_property):
            found[name] = _recipe(source, name, owner, variables, function.__globals__)
        for guard in guards_in(source.function):
            if all(_is_guarded(guard.attribute, one.function, name) for _, one in methods.values()):
                found[guard.attribute] = _recipe(source, guard, owner, variables, function.__globals__)
    return {name: recipe for name, recipe in found.items() if recipe is not None}


def _is_guarded(attribute: str, function: ast.FunctionDef, guarding: str) -> bool:
    """Return whether a method reads an attribute only with a guard, or with a call of the method that has one."""
    loaded = {node.attr for node in ast.walk(function) if isinstance(node, ast.Attribute) and _is_load(node)}
    return attribute not in loaded or guarding in loaded or any(g.attribute == attribute for g in guards_in(function))


def _recipe(
    source: Source, guard: Guard | str, owner: object, variables: Mapping[str, object], module: Mapping[str, object]
) -> FirstUseRecipe | None:
    """Return the recipe in the block of a guard, or in the `cached_property` of a name. None: it does more."""
    block, attribute = (source.function.body, guard) if isinstance(guard, str) else (guard.block, guard.attribute)
    known = None if isinstance(guard, str) else guard
    key = None if known is None else known.key
    constants = assigned_in(block) - _parameters(source.function) | {key.id for key in _names_of_key(key)}
    places = {name: Input(name, (), (value,)) for name, value in variables.items()}
    search, scope = _Search(owner, {attribute}, key), _Scope(source.function, places, module, constants, _DEPTH)
    if known is not None:
        search.read_all(list(map(ast.Expr, known.conditions)), scope)
        if key is None and known.statement is not None:
            search.assigned.clear()  # the block has to show that it assigns the attribute
    search.read_all(block, scope)
    if search.has_effects or attribute not in search.assigned:
        return None
    final = search.assigned - attributes_written(source.surroundings, search.statements)
    return FirstUseRecipe(frozenset(search.assigned), frozenset(final), search.inputs, search.has_unknown_inputs, known)


def _names_of_key(key: ast.expr | None) -> Iterator[ast.Name]:
    """Yield the variables that are the key of a memo, or items of it. The item depends on them by design."""
    for part in key.elts if isinstance(key, ast.Tuple) else [key]:
        if isinstance(part, ast.Name):
            yield part


class _Scope(NamedTuple):
    """A function that is being read. `places` are its variables with known values, and `constants` need no look."""

    function: ast.FunctionDef
    places: Mapping[str, Input]
    module: Mapping[str, object]
    constants: set[str]
    depth: int


class _Search:
    """Reads statements in order, and collects what they read and assign."""

    def __init__(self, owner: object, assigned: set[str], key: ast.expr | None) -> None:
        self._owner, self._key = owner, None if key is None else ast.dump(key)
        self.assigned = assigned
        self.inputs: list[Input] = []
        self.statements: list[ast.stmt] = []
        self.has_effects = self.has_unknown_inputs = False

    def read_all(self, statements: Sequence[ast.stmt], scope: _Scope) -> None:
        self.statements += statements
        for statement in statements:
            self._read(statement, scope)

    def _read(self, node: ast.AST, scope: _Scope) -> None:
        if self._key is not None and scope.depth == _DEPTH and ast.dump(node) == self._key:
            return
        match node:
            case ast.Assign(targets=targets, value=value):
                for part in (value, *targets):
                    self._read(part, scope)
            case ast.AugAssign(target=ast.Attribute() as target, value=value):
                self.has_effects |= not self._is_made(target, scope)
                self._read(value, scope)
            case ast.Attribute(value=holder, attr=name) if not _is_load(node) and self._is_owner(holder, scope):
                self.assigned.add(name)
            case ast.Attribute(value=holder) | ast.Subscript(value=holder) if not _is_load(node):
                self.has_effects |= not self._is_made(holder, scope)
                self._read_parts(node, scope)
            case ast.Global() | ast.Nonlocal() | ast.Yield() | ast.YieldFrom() | ast.Await():
                self.has_effects = True
            case ast.Call():
                self._read_call(node, scope)
            case ast.Name() | ast.Attribute() if _is_load(node) and (names := _dotted(node)):
                self._read_name(names, scope)
            case _:
                self._read_parts(node, scope)

    def _read_parts(self, node: ast.AST, scope: _Scope) -> None:
        for part in ast.iter_child_nodes(node):
            self._read(part, scope)

    def _read_call(self, call: ast.Call, scope: _Scope) -> None:
        names, arguments = _dotted(call.func), call.args
        places = [_place(_dotted(one), scope) for one in arguments]
        if names and names[-1] in OF_FORM and places and places[0] and _has_form(places[0]):
            arguments = arguments[1:]
        elif (callee := _place(names, scope)) and self._follow(callee, call, places, scope):
            arguments = [one for one, place in zip(arguments, places, strict=True) if place is None]
        elif not (names and names[-1] in _SEEDED and (arguments or call.keywords)):
            self._read(call.func, scope)
        for part in (*arguments, *call.keywords):
            self._read(part, scope)

    def _read_name(self, names: Sequence[str], scope: _Scope) -> None:
        if names[0] in scope.constants:
            return
        place = _place(names, scope)
        is_plain = place is None or not (place.is_global or place.labels)
        if is_plain and (value := _only_value(names[0], scope.function)) is not None:
            # A variable that the function has computed before the block is as constant as its expression.
            self._read(value, scope._replace(constants=scope.constants | {names[0]}))
        elif place is None or (place.is_global and not _OF_MOMENT.isdisjoint(names)):
            self.has_unknown_inputs = True
        elif not (self._is_made_at(place) or _is_form(place) or self._follow(place, None, (), scope)):
            self.inputs.append(place)
            # A method that cannot be followed may read any attribute.
            self.has_unknown_inputs |= len(place.labels) == 1 and not place.is_global and _is_method(place)

    def _follow(self, callee: Input, call: ast.Call | None, places: Sequence[Input | None], scope: _Scope) -> bool:
        """Read the function of the program that a call or a property runs. Return False if there is none."""
        member, function = callee.objects[-1], _function_of(callee.objects[-1])
        is_property = isinstance(member, property | cached_property)
        if function is None or (call is not None) == is_property or not scope.depth:
            return False
        if (source := source_of(function.__code__)) is None or any(map(_is_starred, call.args if call else ())):
            return False
        if not isinstance(member, staticmethod) and _is_member(callee):
            count = len(callee.objects) - 1
            places = [callee._replace(labels=callee.labels[: count - 1], objects=callee.objects[:count]), *places]
        parameters = function.__code__.co_varnames[: function.__code__.co_argcount]
        if len(places) > len(parameters):
            return False
        known = {name: place for name, place in zip(parameters, places, strict=False) if place is not None}
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # the variable has no value
                known[name] = Input(name, (), (cell.cell_contents,))
        constants = assigned_in([source.function]) - known.keys()
        inner = _Scope(source.function, known, function.__globals__, constants, scope.depth - 1)
        self.read_all(source.function.body, inner)
        return True

    def _is_owner(self, node: ast.expr, scope: _Scope) -> bool:
        place = _place(_dotted(node), scope)
        return place is not None and len(place.objects) > len(place.labels) and place.objects[-1] is self._owner

    def _is_made(self, node: ast.expr, scope: _Scope) -> bool:
        """Return whether an expression lies within something that the statements have made."""
        while isinstance(node, ast.Subscript):
            node = node.value
        names = _dotted(node)
        place = _place(names, scope)
        return bool(names) and names[0] in scope.constants if place is None else self._is_made_at(place)

    def _is_made_at(self, place: Input) -> bool:
        steps = zip(place.objects, place.labels, strict=False)
        return any(holder is self._owner and label[1:] in self.assigned for holder, label in steps)


def _place(names: Sequence[str], scope: _Scope) -> Input | None:
    """Return what a dotted name leads to. None: its variable is constant, or has no known value."""
    if not names or names[0] in scope.constants:
        return None
    if (place := scope.places.get(names[0])) is None:
        if names[0] in assigned_in([scope.function]):
            return None
        place = Input(names[0], (), (scope.module.get(names[0]),), scope.module)
    objects, missing = list(place.objects), object()
    for name in names[1:] if len(objects) > len(place.labels) else ():
        if (value := _attribute_of(objects[-1], name, missing)) is missing:
            break
        objects.append(value)
    return place._replace(labels=(*place.labels, *(f".{name}" for name in names[1:])), objects=tuple(objects))


def _attribute_of(owner: object, name: str, default: object = None) -> object:
    """Return an attribute of an object, or a member of its class, without running a descriptor.

    A property of the program wins over the value that it has cached.
    """
    member = inspect.getattr_static(type(owner), name, default)
    if isinstance(member, cached_property) and _function_of(member):
        return member
    own = vars(owner) if type(owner).__dictoffset__ or isinstance(owner, ModuleType) else {}
    if name in own:
        return own[name]
    return getattr(owner, name, default) if inspect.ismemberdescriptor(member) else member


def _function_of(member: object) -> FunctionType | None:
    """Return the function of the program that is behind a member of a class, or None."""
    if isinstance(member, cached_property):
        member = member.func
    elif isinstance(member, property):
        member = member.fget
    elif isinstance(member, staticmethod):
        member = member.__func__
    return member if type(member) is FunctionType and is_of_program(member.__module__) else None


def _is_member(place: Input) -> bool:
    """Return whether the last object of a place comes from the class of the one before it."""
    classes = type(place.objects[-2]).__mro__ if len(place.objects) > 1 else ()
    return any(member is place.objects[-1] for cls in classes for member in vars(cls).values())


def _is_method(place: Input) -> bool:
    is_descriptor = _is_member(place) and hasattr(type(place.objects[-1]), "__get__")
    return is_descriptor and is_of_program(type(place.objects[-2]).__module__)


def data_at(root: object, labels: Sequence[str]) -> list[object]:
    """Return an object, and what some labels lead to, up to the first method or property."""
    objects = [root]
    for label in labels:
        if (value := _attribute_of(objects[-1], label[1:])) is None or hasattr(type(value), "__get__"):
            break
        objects.append(value)
    return objects


def _has_form(place: Input) -> bool:
    return len(place.objects) > len(place.labels) and hasattr(type(place.objects[-1]), "shape")


def _is_form(place: Input) -> bool:
    steps = zip(place.objects, place.labels, strict=False)
    return any(label in _FORM and hasattr(type(holder), "shape") for holder, label in steps)


def _only_value(variable: str, function: ast.FunctionDef) -> ast.expr | None:
    """Return the expression that a function assigns to a variable, if it assigns that in no other way."""
    stores = [node for node in ast.walk(function) if isinstance(node, ast.Name) and node.id == variable]
    if sum(not _is_load(node) for node in stores) != 1 or variable in _parameters(function):
        return None
    assignments = (node for node in ast.walk(function) if isinstance(node, ast.Assign))
    return next((node.value for node in assignments if variable in assigned_in(node.targets)), None)


def _parameters(function: ast.FunctionDef) -> set[str]:
    return {node.arg for node in nodes_in([function.args]) if isinstance(node, ast.arg)}


def _dotted(node: ast.AST) -> list[str]:
    """Return the parts of a name such as ``self.grid.x``, or nothing for any other expression."""
    if isinstance(node, ast.Attribute):
        return [*start, node.attr] if (start := _dotted(node.value)) else []
    return [node.id] if isinstance(node, ast.Name) else []


def _is_load(node: ast.Name | ast.Attribute | ast.Subscript) -> bool:
    return isinstance(node.ctx, ast.Load)


def _is_starred(node: ast.expr) -> bool:
    return isinstance(node, ast.Starred)

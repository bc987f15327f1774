"""Find out what the code that makes an attribute on its first use reads and assigns, without running it.

A *guard* tests whether an attribute is missing, and its *block* then makes the attribute::

    if self.kernel is None:
        self.kernel = np.exp(-self.x)

Any choice between a block and merely passing the attribute on is a guard, whether it is written with ``if``, ``try``,
``or`` or ``setdefault``. If the test looks into a dictionary, that is a *memo*. The code after a guard must not depend
on whether the block has run.

If that code reads only constants, then a failure that resets the attribute loses nothing: the next use makes the same
value again. The code is a guard's block or a `cached_property`, with the functions of the program that it calls.
Whether its inputs are constant is for the caller to decide.
"""

from __future__ import annotations

import ast
import copy
import inspect
import linecache
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache
from types import CodeType, FunctionType, ModuleType
from typing import Any

from taskgraph.core.system.origin import is_of_program
from taskgraph.data_classes import NamedTuple

_MUTATORS = frozenset({
    "append", "appendleft", "extend", "insert", "add", "update", "setdefault", "pop", "popleft", "remove", "sort",
    "fill",
})  # fmt: skip


class Guard(NamedTuple):
    """A test for a missing attribute, with the statements that make it.

    The block is known to run whenever the attribute is missing.

    Attributes
    ----------
    key
        The key that is looked up in a memo, or None.
    conditions
        What else decides whether the block runs.
    statement
        The statement that makes the choice, or None for a call of ``setdefault``, which is the whole block.
    """

    attribute: str
    key: ast.expr | None
    block: Sequence[ast.stmt]
    conditions: Sequence[ast.expr]
    statement: ast.stmt | None


class Source(NamedTuple):
    """The definition of a function, and its `surroundings`: the class of a method, or else the function itself."""

    function: ast.FunctionDef
    surroundings: ast.AST


class _Target(NamedTuple):
    """An attribute, or an item of a memo, as an expression refers to it."""

    attribute: str
    key: ast.expr | None = None


def source_of(code: CodeType) -> Source | None:
    """Return the source of a function. None: it is a lambda, or its file is gone or has changed."""
    found = _functions_in("".join(linecache.getlines(code.co_filename))).get(code.co_firstlineno)
    return found if found is not None and found.function.name == code.co_name else None


@lru_cache(16)
def _functions_in(text: str) -> dict[int, Source]:
    try:
        with warnings.catch_warnings(action="ignore"):  # Python issued them when it compiled the file
            module = ast.parse(text)
    except (SyntaxError, ValueError):
        return {}
    nodes = list(ast.walk(module))
    classes = {member: node for node in nodes if isinstance(node, ast.ClassDef) for member in node.body}
    return {
        min([node.lineno, *(one.lineno for one in node.decorator_list)]): Source(node, classes.get(node, node))
        for node in nodes
        if isinstance(node, ast.FunctionDef)
    }


@lru_cache(256)
def guards_in(function: ast.FunctionDef) -> list[Guard]:
    """Return the guards of a function whose block has no effect on what follows."""
    blocks = (getattr(node, part, None) for node in ast.walk(function) for part in ("body", "orelse"))
    starts = (block[at:] for block in blocks if isinstance(block, list) for at in range(len(block)))
    return [guard for one in starts for guard in _guards(one) if not _leaks(guard, function)]


def _guards(statements: Sequence[ast.stmt]) -> Iterator[Guard]:
    """Yield the guards with which some statements begin."""
    variables: dict[str, _Target] = {}
    match statements:
        case [ast.Assign(targets=[ast.Name(id=name)], value=value), ast.If(), *_] if target := _target(value, {}):
            variables, statements = {name: target}, statements[1:]
    first, *rest = statements
    for call in ast.walk(first) if isinstance(first, ast.Assign | ast.AugAssign | ast.Return | ast.Expr) else ():
        match call:
            case ast.Call(ast.Attribute(holder, "setdefault"), [key, _]) if target := _item(holder, key):
                yield Guard(*target, [ast.copy_location(ast.Expr(call), call)], (), None)
    for test, if_true, if_false in _choices(first, rest):
        for block, other, is_missing in (if_true, if_false, True), (if_false, if_true, False):
            target = _tested(test, variables, is_missing=is_missing)
            if target and block and _passes_on(other, target, variables) and assigned_in(other) <= assigned_in(block):
                operands = [one for node in ast.walk(test) if isinstance(node, ast.BoolOp) for one in node.values[1:]]
                yield Guard(*target, block, operands, first)


def _choices(first: ast.stmt, rest: list[ast.stmt]) -> Iterator[tuple[ast.expr, list[ast.stmt], list[ast.stmt]]]:
    """Yield each test of a statement, with what runs if it is true, and what runs otherwise."""
    match first:
        case ast.If(test=test, body=[*_, ast.Return()] as body, orelse=[]):
            yield test, body, rest
        case ast.If(test=test, body=body, orelse=orelse):
            if not any(isinstance(one, ast.Return) for one in (*body, *orelse)):
                yield test, body, orelse
        case ast.Try(body=[ast.Assign() | ast.Return() | ast.Expr() as load], handlers=[handler], orelse=[]):
            if load.value:
                yield load.value, [load], handler.body
        case ast.Assign(value=ast.IfExp() as choice) | ast.Return(value=ast.IfExp() as choice):
            yield choice.test, _with_value(first, choice.body), _with_value(first, choice.orelse)
        case (
            ast.Assign(value=ast.BoolOp(ast.Or(), [one, other])) | ast.Return(value=ast.BoolOp(ast.Or(), [one, other]))
        ):
            yield one, _with_value(first, one), _with_value(first, other)


def _with_value(statement: ast.stmt, value: ast.expr) -> list[ast.stmt]:
    branch: Any = copy.copy(statement)
    branch.value = value
    return [branch]


def _passes_on(statements: Sequence[ast.stmt], target: _Target, variables: dict[str, _Target]) -> bool:
    """Return whether some statements do nothing but return a target, or assign it to itself or to variables."""
    match statements:
        case [ast.Assign(targets=targets, value=value)]:
            sides = [value, *(one for one in targets if not isinstance(one, ast.Name))]
        case [ast.Expr(value=value)]:
            sides = [value]
        case _:
            return all(isinstance(one, ast.Pass) or _returns(one, target, variables) for one in statements)
    return all((_target(side, variables) or ("",))[0] == target.attribute for side in sides)


def _tested(test: ast.expr, variables: dict[str, _Target], *, is_missing: bool) -> _Target | None:
    """Return the target whose absence makes a test true if `is_missing`, and false otherwise."""
    match test:
        case ast.UnaryOp(op=ast.Not(), operand=operand):
            return _tested(operand, variables, is_missing=not is_missing)
        case ast.BoolOp(op=op, values=[first, *_]) if isinstance(op, ast.Or) == is_missing:
            return _tested(first, variables, is_missing=is_missing)
        case ast.Compare(left=left, ops=[op], comparators=[ast.Constant(value=None)]):
            return _target(left, variables) if isinstance(op, ast.Is | ast.Eq) == is_missing else None
        case ast.Compare(left=key, ops=[ast.In() | ast.NotIn() as op], comparators=[holder]):
            return _item(holder, key) if isinstance(op, ast.NotIn) == is_missing else None
    return None if is_missing else _target(test, variables)


def _target(expression: ast.expr, variables: dict[str, _Target]) -> _Target | None:
    match expression:
        case ast.Attribute(attr=name):
            return _Target(name)
        case ast.Call(func=ast.Name(id="getattr" | "hasattr"), args=[_, ast.Constant(value=str(name)), *_]):
            return _Target(name)
        case ast.Subscript(holder, key) | ast.Call(ast.Attribute(holder, "get"), [key]):
            return _item(holder, key)
        case ast.NamedExpr(value=value):
            return _target(value, variables)
        case ast.Name(id=name):
            return variables.get(name)
    return None


def _item(holder: ast.expr, key: ast.expr) -> _Target | None:
    match holder, key:
        case ast.Attribute(attr="__dict__") | ast.Call(func=ast.Name(id="vars")), ast.Constant(value=str(name)):
            return _Target(name)
        case ast.Attribute(attr=name), _:
            return _Target(name, key)
    return None


def _returns(statement: ast.stmt, target: _Target, variables: dict[str, _Target]) -> bool:
    """Return whether a statement returns a target, or nothing."""
    if not isinstance(statement, ast.Return):
        return False
    return statement.value is None or (_target(statement.value, variables) or ("",))[0] == target.attribute


def _leaks(guard: Guard, function: ast.FunctionDef) -> bool:
    """Return whether the rest of a function can tell that the block has run, by a variable or an early exit."""
    inside = set(nodes_in(guard.block))
    copies: dict[str, _Target] = {}  # the variables that hold the attribute
    for node in inside:
        if isinstance(node, ast.Assign):
            sides = [*node.targets, node.value]
            if any((_target(side, {}) or ("",))[0] == guard.attribute for side in sides):
                copies |= {side.id: _Target(guard.attribute) for side in sides if isinstance(side, ast.Name)}
    outside = [node for node in ast.walk(function) if node not in inside]
    loaded = {node.id for node in outside if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load)}
    private = assigned_in(node.target for node in inside if isinstance(node, ast.comprehension))
    if (assigned_in(guard.block) - private - copies.keys()) & loaded:
        return True
    returns = [node for node in inside if isinstance(node, ast.Return)]
    if (guard.block[-1].end_lineno if guard.block else 0) != function.end_lineno:
        has_loop = any(isinstance(node, ast.For | ast.While) for node in inside)
        return bool(returns) or (not has_loop and any(isinstance(node, ast.Break | ast.Continue) for node in inside))
    return not all(_returns(node, _Target(guard.attribute), copies) for node in returns)


def nodes_in(nodes: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """Yield some nodes, and all nodes within them."""
    return (inner for node in nodes for inner in ast.walk(node))


def assigned_in(nodes: Iterable[ast.AST]) -> set[str]:
    """Return the variables that some nodes assign, including parameters."""
    found = list(nodes_in(nodes))
    names = {node.id for node in found if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    names |= {(node.asname or node.name).partition(".")[0] for node in found if isinstance(node, ast.alias)}
    return names | {node.arg for node in found if isinstance(node, ast.arg)}


def attributes_written(surroundings: ast.AST, without: Iterable[ast.AST]) -> set[str]:
    """Return the attributes that code assigns or changes in place, except in `without` and in initializers."""
    skipped = [*without]
    for node in ast.walk(surroundings):
        match node:
            case ast.FunctionDef(name="init" | "__init__" | "__post_init__"):
                skipped.append(node)
            case ast.Assign(value=ast.Constant(value=None | False) | ast.Dict(keys=[])):  # as before the first use
                skipped.append(node)
            case ast.Call(ast.Attribute(attr="setdefault"), [ast.Constant(), ast.Constant()]):  # a guard of its own
                skipped.append(node)
    written = set()
    for node in set(ast.walk(surroundings)) - set(nodes_in(skipped)):
        match node:
            case ast.Attribute(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store()):
                target: ast.expr = node
            case ast.Call(func=ast.Attribute(value=target, attr=method)) if method in _MUTATORS:
                pass
            case _:
                continue
        while isinstance(target, ast.Attribute | ast.Subscript):
            if isinstance(target, ast.Attribute):
                written.add(target.attr)
            target = target.value
            if isinstance(target, ast.Call) and getattr(target.func, "attr", "") == "setdefault":
                target = target.func
    return written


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

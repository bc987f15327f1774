"""Find in the program's source the statements that make an attribute on its first use.

A *guard* tests whether an attribute is missing, and its *block* then makes the attribute::

    if self.kernel is None:
        self.kernel = np.exp(-self.x)

Any choice between a block and merely passing the attribute on is a guard, whether it is written with ``if``, ``try``,
``or`` or ``setdefault``. If the test looks into a dictionary, that is a *memo*. The code after a guard must not depend
on whether the block has run. `taskgraph.state.recipes` finds out what a block reads.
"""

from __future__ import annotations

import ast
import copy
import linecache
import warnings
from collections.abc import Container, Iterable, Iterator, Sequence
from functools import lru_cache
from types import CodeType
from typing import Any, NamedTuple

_MUTATORS = frozenset({
    "append", "appendleft", "extend", "insert", "add", "update", "setdefault", "pop", "popleft", "remove", "sort",
    "fill",
})  # fmt: skip


class Guard(NamedTuple):
    """A test for a missing attribute, with the statements that make it.

    Attributes
    ----------
    key
        The key that is looked up in a memo, or None.
    conditions
        What else decides whether the block runs.
    lines
        The lines from the guard to the end of the statements that follow it. After ``setdefault``, those with its key.
    is_exact
        Whether the block is known to run whenever the attribute is missing, and to have no effect on what follows.
    test_lines
        The lines of the test, unless that keeps the value in a variable.
    statement
        The statement that makes the choice, or None for a call of ``setdefault``, which is the whole block.
    """

    attribute: str
    key: ast.expr | None
    block: Sequence[ast.stmt]
    conditions: Sequence[ast.expr]
    lines: Container[int]
    is_exact: bool
    test_lines: range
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
def guards_in(function: ast.FunctionDef, *, are_exact: bool = True) -> list[Guard]:
    """Return the exact guards of a function, or all of them."""
    blocks = (getattr(node, part, None) for node in ast.walk(function) for part in ("body", "orelse"))
    starts = (block[at:] for block in blocks if isinstance(block, list) for at in range(len(block)))
    found = []
    for guard in (guard for one in starts for guard in _guards(one) if guard.is_exact or not are_exact):
        if not _leaks(guard, function):
            found.append(guard)
        elif not (are_exact or guard.key) and isinstance(guard.statement, ast.Assign | ast.Return):
            # The block has a value of its own, which is probably the attribute.
            found.append(guard._replace(is_exact=False, test_lines=range(0)))
    return sorted(found, key=lambda one: not one.is_exact)


def _guards(statements: Sequence[ast.stmt]) -> Iterator[Guard]:
    """Yield the guards with which some statements begin."""
    lines = range(statements[0].lineno, (statements[-1].end_lineno or 0) + 1)
    variables: dict[str, _Target] = {}
    match statements:
        case [ast.Assign(targets=[ast.Name(id=name)], value=value), ast.If(), *_] if target := _target(value, {}):
            variables, statements = {name: target}, statements[1:]
    first, *rest = statements
    for call in ast.walk(first) if isinstance(first, ast.Assign | ast.AugAssign | ast.Return | ast.Expr) else ():
        match call:
            case ast.Call(ast.Attribute(holder, "setdefault"), [key, _]) if target := _item(holder, key):
                items = (node for node in nodes_in(statements) if isinstance(node, ast.Subscript))
                own = {*_lines(call), *(one.lineno for one in items if ast.dump(one.slice) == ast.dump(key))}
                yield Guard(*target, [ast.copy_location(ast.Expr(call), call)], (), own, True, range(0), None)
    for test, if_true, if_false in _choices(first, rest):
        for block, other, is_missing in (if_true, if_false, True), (if_false, if_true, False):
            exact = _tested(test, variables, is_missing=is_missing)
            loaded = (_Target(node.attr) for node in ast.walk(test) if isinstance(node, ast.Attribute))
            for target in [exact] if exact else loaded:
                if not (block and _passes_on(other, target, variables) and assigned_in(other) <= assigned_in(block)):
                    continue
                operands = [one for node in ast.walk(test) if isinstance(node, ast.BoolOp) for one in node.values[1:]]
                tested = test if isinstance(first, ast.If) else first
                is_direct = isinstance(first, ast.If | ast.Assign) and not (variables or assigned_in([tested]))
                test_lines = _lines(tested) if exact and is_direct else range(0)
                yield Guard(*target, block, operands if exact else [test], lines, bool(exact), test_lines, first)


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


def _lines(node: ast.stmt | ast.expr) -> range:
    return range(node.lineno, (node.end_lineno or 0) + 1)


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

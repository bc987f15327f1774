"""Find in the program's source the statements that make an attribute on its first use.

A *guard* tests whether an attribute is missing, and its *block* then makes the attribute::

    if self.kernel is None:
        self.kernel = np.exp(-self.x)

The test may also be ``not``, `hasattr`, an exception, or a look into a dictionary, which is then a *memo*. Only
statements that do nothing else count as guards: the code after them must not depend on whether the block has run.
`taskgraph.state.recipes` finds out what a block reads.
"""

from __future__ import annotations

import ast
import linecache
import warnings
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from types import CodeType
from typing import NamedTuple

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
    lines
        The lines from the guard to the end of the statements that follow it.
    test_lines
        The lines of the test, unless that keeps the value in a variable.
    """

    attribute: str
    key: ast.expr | None
    block: Sequence[ast.stmt]
    lines: range
    test_lines: range = range(0)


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
    """Return the guards of a function."""
    blocks = (getattr(node, part, None) for node in ast.walk(function) for part in ("body", "orelse"))
    found = (_guard(block[at:]) for block in blocks if isinstance(block, list) for at in range(len(block)))
    return [guard for guard in found if guard is not None and not _leaks(guard, function)]


def _guard(statements: Sequence[ast.stmt]) -> Guard | None:
    """Return the guard with which some statements begin, if they do."""
    lines = range(statements[0].lineno, (statements[-1].end_lineno or 0) + 1)
    variables: dict[str, _Target] = {}
    match statements:
        case [ast.Assign(targets=[ast.Name(id=name)], value=value), ast.If(), *_] if target := _target(value, {}):
            variables, statements = {name: target}, statements[1:]
    match statements:
        case [ast.If(test=test, body=body, orelse=[]), *rest]:
            is_direct = not variables and not any(isinstance(node, ast.NamedExpr) for node in ast.walk(test))
            test_lines = range(test.lineno, (test.end_lineno or 0) + 1) if is_direct else range(0)
            if target := _tested(test, variables, is_missing=True):
                return Guard(*target, body, lines, test_lines)
            target = _tested(test, variables, is_missing=False)
            if target and len(body) == 1 and _returns(body[0], target, variables):
                return Guard(*target, rest, lines, test_lines)
        case [ast.Try(body=[ast.Assign() | ast.Return() | ast.Expr() as load], handlers=[handler], orelse=[]), *_]:
            if load.value and (target := _target(load.value, {})):
                return Guard(*target, handler.body, lines)
    return None


def _tested(test: ast.expr, variables: dict[str, _Target], *, is_missing: bool) -> _Target | None:
    """Return the target that is missing whenever a test is true, or the one that is present."""
    match test:
        case ast.UnaryOp(op=ast.Not(), operand=operand):
            return _tested(operand, variables, is_missing=not is_missing)
        case ast.BoolOp(op=ast.Or(), values=[first, *others]) if is_missing:
            target = _tested(first, variables, is_missing=True)
            return target if all(_compared_form(one, variables) == target for one in others) else None
        case ast.Compare(left=left, ops=[ast.Is() | ast.IsNot() as op], comparators=[ast.Constant(value=None)]):
            return _target(left, variables) if isinstance(op, ast.Is) == is_missing else None
        case ast.Compare(left=key, ops=[ast.In() | ast.NotIn() as op], comparators=[ast.Attribute(attr=name)]):
            return _Target(name, key) if isinstance(op, ast.NotIn) == is_missing else None
    return None if is_missing else _target(test, variables)


def _compared_form(test: ast.expr, variables: dict[str, _Target]) -> _Target | None:
    """Return the target whose length, shape or dtype a test compares, as that of a work buffer."""
    match test:
        case ast.Compare(left=ast.Call(func=ast.Name(id="len"), args=[value]), ops=[ast.NotEq()]):
            return _target(value, variables)
        case ast.Compare(left=ast.Attribute(value=value, attr="shape" | "size" | "dtype"), ops=[ast.NotEq()]):
            return _target(value, variables)
    return None


def _target(expression: ast.expr, variables: dict[str, _Target]) -> _Target | None:
    match expression:
        case ast.Attribute(attr=name):
            return _Target(name)
        case ast.Call(func=ast.Name(id="getattr" | "hasattr"), args=[_, ast.Constant(value=str(name)), *_]):
            return _Target(name)
        case ast.Subscript(value=ast.Attribute(attr=name), slice=key):
            return _Target(name, key)
        case ast.Call(func=ast.Attribute(value=ast.Attribute(attr=name), attr="get"), args=[key]):
            return _Target(name, key)
        case ast.NamedExpr(value=value):
            return _target(value, variables)
        case ast.Name(id=name):
            return variables.get(name)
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
    return written

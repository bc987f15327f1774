"""Tell which arguments of a program only say how many steps its loops have.

A program may go on from a checkpoint with other values of these. They are found in the source of the function, which
reads the same with each version of Python.
"""

from __future__ import annotations

import ast
import linecache
import re
import types
import warnings
from collections.abc import Iterable
from typing import Any

from taskgraph.config import Inputs
from taskgraph.state.cpython.flow import SEE_ALL

Path = tuple[str, ...]
"""A variable, and the names of attributes and items that lead to a part of it, as in ``("cfg", "train", "steps")``."""

_STEPS, _ELSEWHERE = "comm.steps", "elsewhere, or unknown"
"""What a value is read for, if not for a variable that gets it."""


def without_counts(inputs: Inputs, function: types.FunctionType) -> Inputs:
    """Return the arguments of a function without those that it only gives to ``comm.steps``.

    Parameters
    ----------
    inputs
        The arguments, as `taskgraph.core.checkpoints.inputs.describe` describes a dictionary of them.
    """
    definition = _definition(function)
    if definition is None or SEE_ALL.intersection(function.__code__.co_names):
        return inputs
    reads = _Reads()
    reads.visit_all(definition.body if isinstance(definition.body, list) else [definition.body])
    entries = [_path(name)[1:] for name, _ in inputs]

    def known(path: Path) -> Path:
        """Return a path, or that of its argument if it is a property, which may read all of the others."""
        return path if any(_meet(path, entry) for entry in entries) else path[:1]

    others = reads.variables_for_others()
    for_steps = {known(path) for path, purpose in reads.found if purpose not in others}
    for_others = {known(path) for path, purpose in reads.found if purpose in others}
    return tuple(
        one
        for one, entry in zip(inputs, entries, strict=True)
        if any(_meet(entry, path) for path in for_others) or not any(_meet(entry, path) for path in for_steps)
    )


def _path(text: str) -> Path:
    return tuple(re.findall(r"\w+", text))


def _meet(one: Path, other: Path) -> bool:
    """Return whether two paths are the same, or one is a part of the other."""
    return all(a == b for a, b in zip(one, other, strict=False))


def _definition(function: types.FunctionType) -> Any:
    """Return the definition of a function in its source, or None if there is not exactly one."""
    code = function.__code__
    source = "".join(linecache.getlines(code.co_filename, function.__globals__))
    try:
        with warnings.catch_warnings(action="ignore"):
            tree = ast.parse(source)
    except SyntaxError:
        return None
    found = [
        one
        for one in ast.walk(tree)
        if isinstance(one, ast.FunctionDef | ast.Lambda)
        and getattr(one, "name", "<lambda>") == code.co_name
        and min(part.lineno for part in (one, *getattr(one, "decorator_list", ()))) == code.co_firstlineno
    ]
    return found[0] if len(found) == 1 else None


class _Reads(ast.NodeVisitor):
    """Collects what a function reads.

    Attributes
    ----------
    found
        Each path that is read, and for what: `_STEPS`, `_ELSEWHERE`, or the variable that gets a value made from it.
    """

    def __init__(self) -> None:
        self.found: list[tuple[Path, str]] = []
        self._purpose = _ELSEWHERE

    def variables_for_others(self) -> set[str]:
        """Return the variables that are not only read for ``comm.steps``, with `_ELSEWHERE`.

        If nothing reads a variable, the call that returned its value was made for another reason.
        """
        found = {purpose for _, purpose in self.found} - {path[0] for path, _ in self.found} - {_STEPS}
        while more := {path[0] for path, purpose in self.found if purpose in found} - found:
            found |= more
        return found

    def visit_all(self, nodes: Iterable[ast.AST], purpose: str | None = None) -> None:
        """Visit parts of the source whose values are for one purpose. None: for that of what is around them."""
        before, self._purpose = self._purpose, purpose or self._purpose
        for node in nodes:
            self.visit(node)
        self._purpose = before

    def visit_Name(self, node: Any) -> None:
        """Note a variable, or an attribute or item of one."""
        text = ast.unparse(node)
        if not re.fullmatch(r"\w+(\.\w+|\['\w+'\])*", text):
            self.generic_visit(node)
        elif isinstance(node.ctx, ast.Load):
            self.found.append((_path(text), self._purpose))

    visit_Attribute = visit_Subscript = visit_Name

    def visit_Call(self, node: ast.Call) -> None:
        """Note what is given to ``comm.steps``. The `total` of a progress bar around it has no other purpose."""
        arguments: list[Any] = [*node.args, *node.keywords]
        if any(map(_is_steps, node.args)):
            arguments = [one for one in arguments if getattr(one, "arg", None) != "total"]
        function = node.func
        self.visit(function.value if isinstance(function, ast.Attribute) else function)  # a method may read all of it
        self.visit_all(arguments, _STEPS if _is_steps(node) else None)

    def visit_Assign(self, node: Any) -> None:
        """Note which variable gets the value."""
        match node:
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                self.visit_all(ast.iter_child_nodes(node), name)
            case _:
                self.generic_visit(node)

    visit_AnnAssign = visit_Assign

    def visit_NamedExpr(self, node: ast.NamedExpr) -> None:
        """Do not follow a variable that gets its value within an expression."""
        self.visit_all([node.value], _ELSEWHERE)

    def visit_Global(self, node: ast.Global | ast.Nonlocal) -> None:
        """Note that others may read a variable."""
        self.found += [((name,), _ELSEWHERE) for name in node.names]

    visit_Nonlocal = visit_Global

    def visit_If(self, node: Any) -> None:
        """Leave out what a program does without taskgraph, if `comm` has no such method."""
        if re.fullmatch(r"hasattr\(\w+, 'steps'\)", ast.unparse(node.test)):
            node.orelse = []
        self.generic_visit(node)

    visit_IfExp = visit_If


def _is_steps(node: ast.AST) -> bool:
    return isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "steps"

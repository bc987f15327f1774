"""Find the arguments of a program that only set the number of steps of its loops.

A run may resume from a checkpoint with different values for these arguments, for example to run longer. To find them,
we follow each argument through the function's assignments, and check that it reaches nothing but ``comm.steps``. We
analyze the source and not the bytecode, because the source is the same in every version of Python.

The *purpose* of a read is where the value goes: to ``comm.steps``, into a variable, or anywhere else.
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
"""The two purposes of a read that are not names of variables."""


def without_counts(inputs: Inputs, function: types.FunctionType) -> Inputs:
    """Return `inputs` without the arguments that `function` only passes to ``comm.steps``.

    Parameters
    ----------
    inputs
        The result of `taskgraph.core.checkpoints.inputs.describe` for a dictionary of the arguments.
    """
    definition = _definition(function)
    if definition is None or SEE_ALL.intersection(function.__code__.co_names):
        return inputs
    reads = _Reads()
    reads.visit_all(definition.body if isinstance(definition.body, list) else [definition.body])
    entries = [_path(name)[1:] for name, _ in inputs]

    def known(path: Path) -> Path:
        """Return `path` if it matches an input. Else it may be a property that reads anything, so return its root."""
        return path if any(_overlap(path, entry) for entry in entries) else path[:1]

    others = reads.variables_for_others()
    for_steps = {known(path) for path, purpose in reads.found if purpose not in others}
    for_others = {known(path) for path, purpose in reads.found if purpose in others}
    return tuple(
        one
        for one, entry in zip(inputs, entries, strict=True)
        if any(_overlap(entry, path) for path in for_others) or not any(_overlap(entry, path) for path in for_steps)
    )


def _path(text: str) -> Path:
    return tuple(re.findall(r"\w+", text))


def _overlap(one: Path, other: Path) -> bool:
    """Return whether two paths are equal, or one is a prefix of the other."""
    return all(a == b for a, b in zip(one, other, strict=False))


def _definition(function: types.FunctionType) -> Any:
    """Return the syntax tree of a function, or None if its source does not have exactly one matching definition."""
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
    """Collects the variables that a function reads, and the purpose of each read.

    Attributes
    ----------
    found
        Pairs of a path and a purpose: `_STEPS`, `_ELSEWHERE`, or the name of the variable that is assigned a value
        computed from the path.
    """

    def __init__(self) -> None:
        self.found: list[tuple[Path, str]] = []
        self._purpose = _ELSEWHERE

    def variables_for_others(self) -> set[str]:
        """Return the purposes that lead to something besides ``comm.steps``: `_ELSEWHERE`, and names of variables.

        A variable that is assigned but never read is among them, because the expression that computed it must have been
        evaluated for its side effects.
        """
        found = {purpose for _, purpose in self.found} - {path[0] for path, _ in self.found} - {_STEPS}
        while more := {path[0] for path, purpose in self.found if purpose in found} - found:
            found |= more
        return found

    def visit_all(self, nodes: Iterable[ast.AST], purpose: str | None = None) -> None:
        """Visit `nodes`, and record their reads under `purpose`. With None, use the purpose of the enclosing node."""
        before, self._purpose = self._purpose, purpose or self._purpose
        for node in nodes:
            self.visit(node)
        self._purpose = before

    def visit_Name(self, node: Any) -> None:
        """Record a read of a variable, or of one of its attributes or items."""
        text = ast.unparse(node)
        if not re.fullmatch(r"\w+(\.\w+|\['\w+'\])*", text):
            self.generic_visit(node)
        elif isinstance(node.ctx, ast.Load):
            self.found.append((_path(text), self._purpose))

    visit_Attribute = visit_Subscript = visit_Name

    def visit_Call(self, node: ast.Call) -> None:
        """Record the arguments of ``comm.steps``. Ignore the `total` of a progress bar that wraps ``comm.steps``."""
        arguments: list[Any] = [*node.args, *node.keywords]
        if any(map(_is_steps, node.args)):
            arguments = [one for one in arguments if getattr(one, "arg", None) != "total"]
        function = node.func
        # A method may read any part of its object, so a method call counts as a read of the whole object.
        self.visit(function.value if isinstance(function, ast.Attribute) else function)
        self.visit_all(arguments, _STEPS if _is_steps(node) else None)

    def visit_Assign(self, node: Any) -> None:
        """Record the assigned variable as the purpose of the reads in a simple assignment."""
        match node:
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                self.visit_all(ast.iter_child_nodes(node), name)
            case _:
                self.generic_visit(node)

    visit_AnnAssign = visit_Assign

    def visit_NamedExpr(self, node: ast.NamedExpr) -> None:
        """Treat the value of ``:=`` as used elsewhere, since it is not tracked any further."""
        self.visit_all([node.value], _ELSEWHERE)

    def visit_Global(self, node: ast.Global | ast.Nonlocal) -> None:
        """Treat global and nonlocal variables as used elsewhere, since other functions may read them."""
        self.found += [((name,), _ELSEWHERE) for name in node.names]

    visit_Nonlocal = visit_Global

    def visit_If(self, node: Any) -> None:
        """Skip the ``else`` branch of ``hasattr(comm, "steps")``, which runs only without taskgraph."""
        if re.fullmatch(r"hasattr\(\w+, 'steps'\)", ast.unparse(node.test)):
            node.orelse = []
        self.generic_visit(node)

    visit_IfExp = visit_If


def _is_steps(node: ast.AST) -> bool:
    return isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "steps"

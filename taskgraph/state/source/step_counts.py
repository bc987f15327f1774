"""Find the values and the code that only set the number of steps of a program's loops.

A job may resume although these differ, for example to run longer. To find them, we follow each value through the
assignments of a function, and check that it reaches nothing but the ``steps`` of an outermost loop. We analyze the
source and not the bytecode, because the source is the same in every version of Python.

The *purpose* of a read is where the value goes: to ``steps``, into a variable, or anywhere else.
"""

from __future__ import annotations

import ast
import copy
import re
import warnings
from collections.abc import Callable, Container, Iterable, Mapping
from itertools import islice
from types import CodeType, FrameType
from typing import Any, cast

from taskgraph.core.tasks.syntax import definition_of, tree_of_file
from taskgraph.state.cpython.flow import SEE_ALL

Path = tuple[str, ...]
"""A variable, and the names of attributes and items that lead to a part of it, as in ``("cfg", "train", "steps")``."""

_FUNCTION = "steps"
"""The name of what makes a loop: ``comm.steps`` or ``tg.steps``."""
_STEPS, _ELSEWHERE = "comm.steps", "elsewhere, or unknown"
"""The two purposes of a read that are not names of variables."""


class StepCounts:
    """What some functions, or some loop, do with their numbers of steps.

    Attributes
    ----------
    trees
        For the code of each function that has been added, its syntax tree without these numbers.
    """

    def __init__(self) -> None:
        self.trees: dict[CodeType, ast.AST] = {}
        self._for_steps: set[Path] = set()
        self._for_others: set[Path] = set()

    def add_function(self, code: CodeType, names: Mapping[str, Any]) -> None:
        """Add a function of the module with the namespace `names`, if it may have a loop and its source is known."""
        may_loop = _FUNCTION in code.co_names and SEE_ALL.isdisjoint(code.co_names)
        if may_loop and (found := tree_of_function(code)):
            module = () if names.get("__name__") == "__main__" else path_of(str(names.get("__name__")))
            own = *code.co_varnames, *code.co_cellvars, *code.co_freevars
            self.trees[code] = self.add(found, lambda path: path if path[0] in own else module + path)

    def add(self, tree: Any, in_program: Callable[[Path], Path] = lambda path: path) -> ast.AST:
        """Add a function or a ``for`` statement. Return a copy without all that only computes a number of steps.

        `in_program` turns a path within it into that of a value of the program.
        """
        tree, reads = copy.deepcopy(tree), _Reads()
        reads.visit_all(tree.body if isinstance(tree, ast.FunctionDef) else [tree])
        others = reads.variables_for_others()
        self._for_steps |= {in_program(path) for path, purpose in reads.found if purpose not in others}
        self._for_others |= {in_program(path) for path, purpose in reads.found if purpose in others}
        for call in reads.calls:
            call.args, call.keywords = [], []
        counts = {path[0] for path, _ in reads.found} - others
        for name, assignment in reads.assignments:
            assignment.value = ast.Constant(None) if name in counts else assignment.value
        if isinstance(tree, ast.FunctionDef):  # their values are compared
            tree.decorator_list, tree.args.defaults, tree.args.kw_defaults = [], [], []
        return cast("ast.AST", tree)

    def counts_among(self, names: Iterable[str], mentioned: Container[object] = ()) -> list[str]:
        """Return those of all values that only set a number of steps, given the names in the rest of the code."""
        paths = {name: path_of(name) for name in names}
        known = {path[:end] for path in paths.values() for end in range(1, len(path) + 1)}
        # Any other attribute may be a property, which reads anything in its object.
        others, counts = (
            {one if one in known else one[:1] for one in some} for some in (self._for_others, self._for_steps)
        )
        return [
            name
            for name, path in paths.items()
            if any(path[: len(one)] == one for one in counts)
            and not (path[-1] in mentioned or any(_overlap(path, one) for one in others))
        ]


def loop_at(frame: FrameType) -> ast.For | None:
    """Return the ``for`` statement that a frame is beginning. If an import hook has changed it, that of its file."""
    tree, code = definition_of(frame.f_code) or (tree_of_file(frame.f_code.co_filename), frame.f_code)
    line = next(islice(code.co_positions(), frame.f_lasti // 2, None))[0] or 0
    loops = (one for one in ast.walk(tree) if isinstance(one, ast.For))
    return next((one for one in loops if one.lineno <= line <= (one.iter.end_lineno or 0)), None)


def as_function(statement: ast.AST) -> CodeType:
    """Compile a statement as a function in which all variables are global."""
    names = sorted({one.id for one in ast.walk(statement) if isinstance(one, ast.Name)})
    text = f"def loop():\n    global {', '.join(names)}\n"
    module: Any = ast.parse(text)
    module.body[0].body.append(_Undeclared().visit(statement))
    with warnings.catch_warnings(action="ignore"):
        code = compile(ast.fix_missing_locations(module), "<loop>", "exec")
    return next(one for one in code.co_consts if isinstance(one, CodeType))


class _Undeclared(ast.NodeTransformer):
    """Removes what is not allowed for the global variables of a function."""

    def visit_AnnAssign(self, node: ast.AnnAssign) -> ast.AST:
        return ast.Assign([node.target], node.value) if node.value else ast.Pass()

    def visit_Global(self, node: ast.AST) -> ast.AST:
        return ast.Pass()

    visit_Nonlocal = visit_Global


def path_of(text: str) -> Path:
    """Return the words of an expression, or of the name of a value."""
    return tuple(re.findall(r"\w+", re.sub(r", a variable around [^,]*,", "", text))) or ("",)


def _overlap(one: Path, other: Path) -> bool:
    """Return whether two paths are equal, or one is a prefix of the other."""
    return all(a == b for a, b in zip(one, other, strict=False))


def tree_of_function(code: CodeType) -> ast.FunctionDef | ast.Lambda | None:
    """Return the syntax tree of a function, if it is known."""
    found = definition_of(code)
    return found.node if found and isinstance(found.node, ast.FunctionDef | ast.Lambda) else None


class _Reads(ast.NodeVisitor):
    """Collects the variables that a function reads, and the purpose of each read.

    Attributes
    ----------
    found
        Pairs of a path and a purpose: `_STEPS`, `_ELSEWHERE`, or the name of the variable that is assigned a value
        computed from the path.
    calls, assignments
        The calls of ``steps`` outside of other loops, and the simple assignments with their variables.
    """

    def __init__(self) -> None:
        self.found: list[tuple[Path, str]] = []
        self.calls: list[ast.Call] = []
        self.assignments: list[tuple[str, Any]] = []
        self._purpose, self._depth = _ELSEWHERE, 0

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
            self.found.append((path_of(text), self._purpose))

    visit_Attribute = visit_Subscript = visit_Name

    def visit_Call(self, node: ast.Call) -> None:
        """Record the arguments of ``comm.steps``. Ignore the `total` of a progress bar that wraps ``comm.steps``."""
        arguments: list[Any] = [*node.args, *node.keywords]
        if any(map(_is_steps, node.args)):
            node.keywords = [one for one in node.keywords if one.arg != "total"]
            arguments = [*node.args, *node.keywords]
        function = node.func
        # A method may read any part of its object, so a method call counts as a read of the whole object.
        self.visit(function.value if isinstance(function, ast.Attribute) else function)
        is_count = _is_steps(node) and not self._depth
        self.calls += [node] if is_count else []
        self.visit_all(arguments, _STEPS if is_count else None)

    def visit_For(self, node: Any) -> None:
        """Treat the steps of an inner loop as used elsewhere, since they have shaped the outer steps so far."""
        self.visit(node.iter if isinstance(node, ast.For) else node.test)
        self._depth += 1
        self.visit_all([*node.body, *node.orelse])
        self._depth -= 1

    visit_While = visit_For

    def visit_Assign(self, node: Any) -> None:
        """Record the assigned variable as the purpose of the reads in a simple assignment."""
        match node:
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                self.assignments += [] if self._depth else [(name, node)]
                self.visit_all(ast.iter_child_nodes(node), _ELSEWHERE if self._depth else name)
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
    return isinstance(node, ast.Call) and getattr(node.func, "attr", getattr(node.func, "id", "")) == _FUNCTION

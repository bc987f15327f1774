"""Read from the source of a driver which kind of job it starts, without running it."""

from __future__ import annotations

import ast
import os
import sys
import warnings
from collections.abc import Iterator, Sequence
from contextlib import suppress
from importlib.machinery import PathFinder

MOST_FILES = 50
_OF_STEPS, _OF_OTHERS = {"steps", "protect"}, {"run", "Job", "*"}


def shows_steps(program: Sequence[str]) -> bool:
    """Return whether a command is a Python program that uses `taskgraph.steps`, and neither `run` nor `Job`.

    The modules beside the driver that it imports count too.
    """
    driver = _driver(program)
    files, used = [driver] if driver else [], set[str]()
    for path in files:
        with (
            suppress(OSError, SyntaxError, ValueError),
            warnings.catch_warnings(action="ignore"),
            open(path, "rb") as file,
        ):
            nodes = list(ast.walk(ast.parse(file.read())))
            used.update(_taken_from_taskgraph(nodes))
            found = (_file_of(name, [os.path.dirname(files[0]) or "."]) for name in _imported(nodes))
            files += [one for one in dict.fromkeys(found) if one and one not in files][: MOST_FILES - len(files)]
    return bool(used & _OF_STEPS) and not used & _OF_OTHERS


def _driver(program: Sequence[str]) -> str | None:
    if len(program) < 2 or not os.path.basename(program[0]).startswith("python"):
        return None
    if program[1] == "-m" and len(program) > 2:
        return _file_of(f"{program[2]}.__main__", None) or _file_of(program[2], None)
    return next((word for word in program[1:] if not word.startswith("-")), None)


def _file_of(module: str, places: Sequence[str] | None) -> str | None:
    """Return the source of a module, without importing its packages. None for `places`: where ``python -m`` looks."""
    spec, places = None, places or [os.getcwd(), *sys.path]
    for part in module.split("."):
        if not places or (spec := PathFinder.find_spec(part, list(places))) is None:
            return None
        places = list(vars(spec).get("submodule_search_locations") or ())
    return spec.origin if spec and spec.origin and spec.origin.endswith(".py") else None


def _imported(nodes: Sequence[ast.AST]) -> Iterator[str]:
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from (one.name for one in node.names if not one.name.startswith("taskgraph"))
        elif isinstance(node, ast.ImportFrom) and node.module and not node.module.startswith("taskgraph"):
            yield from (node.module, *(f"{node.module}.{one.name}" for one in node.names))


def _taken_from_taskgraph(nodes: Sequence[ast.AST]) -> Iterator[str]:
    imports = (one for node in nodes if isinstance(node, ast.Import) for one in node.names)
    names = {one.asname or one.name for one in imports if one.name == "taskgraph"}
    for node in nodes:
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id in names:
            yield node.attr
        elif isinstance(node, ast.ImportFrom) and node.module == "taskgraph":
            yield from (one.name for one in node.names)

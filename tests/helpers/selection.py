"""Decide which tests ``make test`` runs, from what their code uses. No list of files has to follow the tree.

A test is ``quick`` unless it starts a process, needs PyTorch, or is marked ``slow``, ``soak`` or ``useradd``. The
marker ``essential`` brings back one that starts processes: these few stand for each kind of program and of failure.
"""

from __future__ import annotations

import functools
import inspect
import math
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FunctionType, ModuleType

import pytest

from taskgraph.testing import spmd

TESTS = str(Path(__file__).resolve().parents[1])
LAUNCHERS = (subprocess.run, subprocess.Popen, subprocess.check_output, spmd.run, spmd.start, spmd.RunningJob)
_IMPORT_OF_TORCH = re.compile(r"^(import|from) torch\b", re.MULTILINE)


def scaled(examples: int) -> int:
    """Return how many examples a property test draws, given their number in the soak tests."""
    return math.ceil(examples * int(os.environ.get("EXAMPLES", "30")) / 100)


@functools.cache
def imports_torch(path: Path) -> bool:
    """Return whether a file cannot be imported without PyTorch."""
    return _IMPORT_OF_TORCH.search(path.read_text(encoding="utf-8")) is not None


def mark(cases: list[pytest.Function]) -> None:
    """Give all cases of one test the markers that follow from its code and from their other markers."""
    for position, item in enumerate(cases):
        if (kept := item.get_closest_marker("soak_except")) and position not in kept.args:
            item.add_marker(pytest.mark.soak)
        used = _used_by(item)
        if any(thing is launcher for thing in used for launcher in LAUNCHERS):
            item.add_marker(pytest.mark.processes)
        names = (name for thing in used if _is_function(thing) for name in _names_in(thing.__code__))
        if imports_torch(item.path) or any("torch" in name.split(".") for name in names):  # or our adapter for it
            item.add_marker(pytest.mark.torch)
        if _is_quick(item, position):
            item.add_marker(pytest.mark.quick)


def _is_quick(item: pytest.Function, position: int) -> bool:
    markers = {marker.name: marker for marker in item.iter_markers()}
    if markers.keys() & {"slow", "soak", "torch", "useradd"}:
        return False
    if "essential" in markers:
        positions = markers["essential"].args
        return not positions or position in positions
    return "processes" not in markers


def _used_by(item: pytest.Function) -> list[object]:
    """Return all that a test and its fixtures name, directly or through the helpers of the tests."""
    # pytest has no public way from a test to the functions of its fixtures before it runs them.
    definitions = [found[-1] for found in item._fixtureinfo.name2fixturedefs.values()]
    fixtures = [fixture.func for fixture in definitions if fixture.scope != "session"]  # all tests share its cost
    return [thing for function in (item.function, *fixtures) for thing in _reached_from(function)]


@functools.cache
def _reached_from(function: object) -> list[object]:
    reached, waiting = {}, [function]
    while waiting:
        thing = waiting.pop()
        if id(thing) not in reached:
            reached[id(thing)] = thing
            waiting += _named_by(thing)
    return [thing for thing in reached.values() if callable(thing)]


def _named_by(thing: object) -> Iterator[object]:
    """Yield what a function or a class of the tests refers to. The code of other packages is not followed."""
    if isinstance(thing, functools.partial):
        yield thing.func
    elif isinstance(thing, classmethod | staticmethod):
        yield thing.__func__
    elif isinstance(thing, type) and _is_of_tests(thing):
        yield from (*vars(thing).values(), *thing.__bases__)
    elif isinstance(thing, FunctionType) and hasattr(thing, "__wrapped__"):
        yield thing.__wrapped__
    elif _is_function(thing):
        names = _names_in(thing.__code__)
        for value in [thing.__globals__[name] for name in names & thing.__globals__.keys()]:
            if isinstance(value, ModuleType):
                yield from (vars(value)[name] for name in names & vars(value).keys())
            else:
                yield value


def _is_function(thing: object) -> bool:
    return isinstance(thing, FunctionType) and thing.__code__.co_filename.startswith(TESTS)


def _is_of_tests(cls: type) -> bool:
    return (getattr(inspect.getmodule(cls), "__file__", None) or "").startswith(TESTS)


@functools.cache
def _names_in(code: CodeType) -> frozenset[str]:
    """Return the global names, attributes and imported modules of a function and of the functions within it."""
    inner = [_names_in(constant) for constant in code.co_consts if isinstance(constant, CodeType)]
    return frozenset(code.co_names).union(*inner)

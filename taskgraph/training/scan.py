"""Find the holders that the user's objects and functions lead to, under the names that the user has for them.

The search follows the program's own classes and functions with their global variables, and PyTorch's modules and data
sets. In other objects, such as loggers and progress bars, it only looks for random number generators and for objects
of the former kinds.

`taskgraph.state.globals` says what code can reach. Checkpoints store paths that depend on the order of this search, so
it first names the parts of functions that these paths use, and only then follows everything else.
"""

from __future__ import annotations

import io
import logging
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from types import FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch

from taskgraph.core.system.origin import is_of_program
from taskgraph.state import random_state
from taskgraph.state.adapter import SCRATCH_OBJECTS
from taskgraph.state.globals import functions_of, variables_used, wrapped_by
from taskgraph.state.kinds import SCRATCH, kind_of
from taskgraph.state.mapped import mapped_file
from taskgraph.training import holders
from taskgraph.training.holders import PLAIN, ChangedValue, Holder

GENERATORS = *random_state.GENERATOR_TYPES, torch.Generator

_MOST_OBJECTS, _MOST_ITEMS, _LONGEST_CONTAINER = 50_000, 256, 100_000
"""The search ends after this many objects, follows this many items of a container, and watches no longer one."""
_DEEPEST_IN_LIBRARY = 5
_LARGEST_COPY, _ALL_COPIES = 1 << 20, 16 << 20
"""Arrays are copied up to these sizes in bytes, and sampled beyond."""

_OF_TORCH = torch.utils.data.Dataset, torch.optim.lr_scheduler.LRScheduler
_HOOKS = "_forward_hooks", "_forward_pre_hooks", "_optimizer_step_pre_hooks", "_optimizer_step_post_hooks"
_OF_MODULES = frozenset(vars(torch.nn.Module())) - {"training"} | {"_compiled_call_impl"}
_OF_OPTIMIZERS = frozenset({"state", "defaults", "_opt_called", "_warned_capturable_if_run_uncaptured", *_HOOKS})


class _Visit(NamedTuple):
    path: str
    value: Any
    is_saved: bool = False
    is_stateful: bool = False
    depth_in_library: int = 0


class Scan:
    """The holders that some objects lead to, with their values at this moment.

    Parameters
    ----------
    saved, others
        The objects by name that snapshots contain, with all they hold, and those that they do not.
    known
        The ids of objects at which the search stops.

    Attributes
    ----------
    digested
        The holders that count in the digests of checkpoints: those that the first part of the search has found.
    functions
        The user's functions that the search has found, including the methods of classes.
    saved_objects
        What `saved` leads to without passing a global variable, by id.
    reaches_known
        Whether the search has met one of `known`.
    """

    def __init__(self, saved: Mapping[str, object], others: Mapping[str, object], known: Collection[int] = ()) -> None:
        self.holders: list[Holder] = []
        self.functions: list[FunctionType] = []
        self.saved_objects: dict[int, object] = {}
        self.reaches_known = False
        self._known, self._room = known, _ALL_COPIES
        self._seen: dict[object, object] = {}  # keeps the objects alive, so that no id is used twice
        self._saved = deque(_Visit(name, value, is_saved=True) for name, value in saved.items())
        self._others = deque(_Visit(name, value) for name, value in others.items())
        self._distant = deque[Callable[[], None]]()
        self._search()
        self.digested = list(self.holders)
        while self._distant:
            with suppress(Exception):
                self._distant.popleft()()
            self._search()

    def _search(self) -> None:
        while (self._saved or self._others) and len(self._seen) < _MOST_OBJECTS:
            with suppress(Exception):  # an object of a library may raise anything
                self._visit((self._saved or self._others).popleft())

    def changes(self) -> list[ChangedValue]:
        """Return what has changed since the scan."""
        changes: list[ChangedValue] = []
        for holder in self.holders:
            with suppress(Exception):  # as from a file that has been closed
                changes += holder.changes()
        return changes

    def _visit(self, visit: _Visit) -> None:
        path, value = visit.path, visit.value
        if id(value) in self._known:
            self.reaches_known = True
            return
        if id(value) in self._seen or id(value) in SCRATCH_OBJECTS:
            return
        self._seen[id(value)] = value
        if visit.is_saved and not isinstance(value, type | FunctionType | tuple):
            self.saved_objects[id(value)] = value
        if isinstance(value, GENERATORS):
            if not random_state.is_of_process(value):
                self._hold(holders.StreamPosition(path, value), visit._replace(depth_in_library=0))
        elif isinstance(value, np.ndarray | torch.Tensor):
            self._numbers(visit)
        elif isinstance(value, dict):
            if len(value) <= _LONGEST_CONTAINER:
                self._open(holders.DictItems(path, value), visit, _MOST_ITEMS)
        elif type(value) in (list, deque, set) or isinstance(value, tuple):
            self._sequence(visit)
        elif isinstance(value, FunctionType | MethodType | partial | type):
            self._code(visit)
        elif not isinstance(value, ModuleType | io.IOBase | logging.Logger | torch.utils.hooks.RemovableHandle):
            self._object(visit)

    def _follow(self, parts: Iterable[tuple[str, object]], visit: _Visit) -> None:
        todo = self._saved if visit.is_saved else self._others
        todo += (_Visit(path, value, *visit[2:]) for path, value in parts if not issubclass(type(value), PLAIN))

    def _hold(self, holder: Holder, visit: _Visit) -> None:
        if not visit.depth_in_library:
            holder.is_saved, holder.is_stateful = visit.is_saved, visit.is_stateful
            self.holders.append(holder)

    def _open(self, holder: Holder, visit: _Visit, most: int | None = None) -> None:
        self._hold(holder, visit)
        items = islice(holder.found.items(), most)
        self._follow(((holder.path_of(key), value) for key, value in items if value is not holders.UNSET), visit)

    def _sequence(self, visit: _Visit) -> None:
        path, value = visit.path, visit.value
        if not isinstance(value, tuple) and len(value) <= _LONGEST_CONTAINER:
            self._hold(holders.Elements(path, value), visit)
        if not isinstance(value, set):
            self._follow(((f"{path}[{at}]", item) for at, item in enumerate(islice(value, _MOST_ITEMS))), visit)

    def _numbers(self, visit: _Visit) -> None:
        value = visit.value
        if visit.depth_in_library or (visit.is_saved and isinstance(value, torch.nn.Parameter)):
            return
        if isinstance(value, np.ndarray) and (value.dtype.kind not in "biufc" or mapped_file(value) is not None):
            return
        is_copied = value.nbytes <= min(self._room, _LARGEST_COPY) or not value.ndim
        self._room -= value.nbytes * is_copied
        self._hold((holders.ArrayCopy if is_copied else holders.ArraySample)(visit.path, value), visit)

    def _code(self, visit: _Visit) -> None:
        path, value = visit.path, visit.value
        self._distant.append(partial(self._other_parts, visit))
        if isinstance(value, MethodType):
            self._follow([(f"{path}.__self__", value.__self__), (path, value.__func__)], visit)
        elif isinstance(value, partial):
            self._open(holders.Attributes(path, value.keywords), visit)
            self._follow([(path, value.func), (f"{path}.args", value.args)], visit)
        elif isinstance(value, type):
            for cls in (cls for cls in value.__mro__ if _is_users(cls.__module__)):
                self._open(holders.ClassAttributes(cls.__name__, cls), _Visit(path, cls))
                methods = (getattr(one, "fget", getattr(one, "__func__", one)) for one in vars(cls).values())
                # What only the constructor uses has no part in a step.
                used = (one for one in methods if isinstance(one, FunctionType) and one.__name__ != "__init__")
                self._follow(((one.__qualname__, one) for one in used), _Visit(path, cls))
        elif _is_users(value.__globals__.get("__name__")):
            self._function(visit._replace(depth_in_library=0, is_stateful=False))
        else:
            self._follow([(path, getattr(value, "__wrapped__", None))], visit)
            self._closure_of_library(_Visit(path, value, depth_in_library=visit.depth_in_library + 1))

    def _other_parts(self, visit: _Visit) -> None:
        """Follow what `_code` has not, such as keyword defaults, setters and the functions within a library's."""
        value = visit.value
        if isinstance(value, type):
            members = (one for cls in value.__mro__ if _is_users(cls.__module__) for one in vars(cls).values())
            parts = [function for one in members for function in functions_of(one)]
        else:
            parts = list(wrapped_by(value))
            if isinstance(value, FunctionType) and not _is_users(value.__globals__.get("__name__")):
                parts = [one for one in parts if isinstance(one, FunctionType)]
        self._follow(((visit.path, part) for part in parts), _Visit(visit.path, value))

    def _closure_of_library(self, visit: _Visit) -> None:
        """Follow what a library's function has captured, such as the average that its hook updates."""
        for cell in visit.value.__closure__ or ():
            if hasattr(cls := type(cell.cell_contents), "state_dict"):
                self._follow([(f"the {cls.__name__} object", cell.cell_contents)], visit)

    def _function(self, visit: _Visit) -> None:
        self.functions.append(function := visit.value)
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            if id(cell) not in self._seen and id(cell) not in self._known:
                self._seen[id(cell)] = cell
                if visit.is_saved:
                    self.saved_objects[id(cell)] = cell
                self._open(holders.Cell(name, cell), visit)
        self._open(holders.Attributes(function.__name__, vars(function)), visit)
        self._follow([(f"{function.__name__}.__defaults__", function.__defaults__)], visit)
        for variables, name, depth in variables_used(function.__code__, function.__globals__):
            if depth > 1:
                self._distant.append(partial(self._variable, variables, name))
            else:
                self._variable(variables, name)

    def _variable(self, variables: Mapping[str, Any], name: str) -> None:
        if (id(variables), name) not in self._seen:
            self._seen[id(variables), name] = variables
            self._open(holders.GlobalVariable(name, variables), _Visit(name, None))

    def _object(self, visit: _Visit) -> None:
        path, value, cls = visit.path, visit.value, type(visit.value)
        if cls.__module__.startswith("taskgraph.") or (not isinstance(value, torch.nn.Module) and _is_scratch(value)):
            return
        is_users, is_stateful = _is_users(cls.__module__), hasattr(cls, "state_dict")
        if hasattr(cls, "__next__") and not is_users:
            self._hold(holders.StreamPosition(path, value), visit)
            return
        is_plain = isinstance(value, torch.utils.data.Dataset) or cls.__name__.endswith("Namespace")
        depth = 0 if visit.is_saved or is_users or is_stateful or is_plain else visit.depth_in_library + 1
        visit = visit._replace(is_stateful=visit.is_stateful or is_stateful, depth_in_library=depth)
        self._follow([(path, cls)], visit)
        if isinstance(value, torch.nn.Module):
            self._module(visit)
        elif depth <= _DEEPEST_IN_LIBRARY:
            ignored = _OF_OPTIMIZERS if isinstance(value, torch.optim.Optimizer) else ()
            attributes = holders.Attributes(path, vars(value), ignored)
            attributes.is_read_by_library = isinstance(value, _OF_TORCH) and not is_users
            self._open(attributes, visit)
        for name in vars(value).keys() & _HOOKS:
            self._hold(holders.HookTable(f"{path}.{name}", vars(value)[name]), visit)
            if isinstance(value, torch.nn.Module):  # those of an optimizer belong to the update
                self._follow(((f"a hook of {path}", hook) for hook in vars(value)[name].values()), visit)

    def _module(self, visit: _Visit) -> None:
        path, module = visit.path, visit.value
        if "_orig_mod" in module._modules:
            self._visit(visit._replace(value=module._orig_mod))
            return
        # Each task has its own copy of the persistent buffers.
        of_tasks = set(module._buffers.keys()) - module._non_persistent_buffers_set if visit.is_saved else set()
        of_tasks = {key for key in of_tasks if module._buffers[key] is not None}
        for table in module._modules, module._parameters, module._buffers:
            self._open(holders.Attributes(path, table, of_tasks), visit)
        if not isinstance(module, torch.jit.ScriptModule | torch.fx.GraphModule):
            self._open(holders.Attributes(path, vars(module), _OF_MODULES), visit)


def _is_users(module: str | None) -> bool:
    return is_of_program(module) and not str(module).startswith("taskgraph.")


def _is_scratch(value: object) -> bool:
    with suppress(Exception):  # the object refuses to be pickled
        return kind_of(value) is SCRATCH
    return False

"""Find the mutable state that the user's objects and functions can reach, so that the trainer can detect changes.

The result is a list of *holders* (`taskgraph.training.holders`). A holder wraps one container of values, such as a
dict, an object's attributes, a closure cell or an array. It remembers the current values, and has a path that names the
container as the user would write it.

The search follows the program's own classes and functions, including their global variables, and PyTorch's modules and
data sets. Inside other library objects, such as loggers and progress bars, it creates no holders, and only looks for
random number generators and for objects of the kinds above. `taskgraph.state.source.globals` determines what code can
reach.

An object is named after the first path by which the search reaches it. Checkpoints store these paths, so the order of
the search must not change. It therefore has two passes. The first follows the references that the stored paths use. The
second follows all other references, such as keyword defaults and property setters.
"""

from __future__ import annotations

import io
import logging
import os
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
from taskgraph.state.objects import environment, random_state
from taskgraph.state.objects.kinds import SCRATCH, kind_of
from taskgraph.state.objects.mapped import mapped_file
from taskgraph.state.registry.adapter import SCRATCH_OBJECTS
from taskgraph.state.source.globals import functions_of, variables_used, wrapped_by
from taskgraph.training import holders
from taskgraph.training.holders import PLAIN, ChangedValue, Holder

GENERATORS = *random_state.GENERATOR_TYPES, torch.Generator

_MOST_OBJECTS, _MOST_ITEMS, _LONGEST_CONTAINER = 50_000, 256, 100_000
"""Limits of the search.

It ends after `_MOST_OBJECTS` objects, and follows the first `_MOST_ITEMS` items of each container. A container with
more than `_LONGEST_CONTAINER` items gets no holder.
"""
_DEEPEST_IN_LIBRARY = 5
_LARGEST_COPY, _ALL_COPIES = 1 << 20, 16 << 20
"""Limits in bytes for copying one array, and all arrays together. Arrays beyond these limits are only sampled."""

_OF_TORCH = torch.utils.data.Dataset, torch.optim.lr_scheduler.LRScheduler
_HOOKS = "_forward_hooks", "_forward_pre_hooks", "_optimizer_step_pre_hooks", "_optimizer_step_post_hooks"
_OF_MODULES = frozenset(vars(torch.nn.Module())) - {"training"} | {"_compiled_call_impl"}
_OF_OPTIMIZERS = frozenset({"state", "defaults", "_opt_called", "_warned_capturable_if_run_uncaptured", *_HOOKS})


class _Visit(NamedTuple):
    """An object that the search has yet to examine.

    Attributes
    ----------
    is_saved
        Whether snapshots contain the object.
    is_stateful
        Whether the object is, or belongs to, an object with a ``state_dict``.
    depth_in_library
        How many nested library objects the search has entered to get here. Holders are created only at depth 0.
    """

    path: str
    value: Any
    is_saved: bool = False
    is_stateful: bool = False
    depth_in_library: int = 0


class Scan:
    """The holders that can be reached from some root objects, with their values at the time of the scan.

    Parameters
    ----------
    saved
        The roots that snapshots contain, together with everything that they hold, by name.
    others
        The roots that snapshots do not contain, by name.
    known
        The ids of objects at which the search stops.

    Attributes
    ----------
    digested
        The holders that the first pass found. Only these contribute to the digests in checkpoints.
    functions
        The user's functions that the search found, including methods.
    saved_objects
        The objects that can be reached from `saved` without going through a global variable, by id.
    reaches_known
        Whether the search reached any object in `known`.
    """

    def __init__(self, saved: Mapping[str, object], others: Mapping[str, object], known: Collection[int] = ()) -> None:
        self.holders: list[Holder] = []
        self.functions: list[FunctionType] = []
        self.saved_objects: dict[int, object] = {}
        self.reaches_known = False
        self._known, self._room = known, _ALL_COPIES
        self._seen: dict[object, object] = {}  # keeps the objects alive, so that their ids are not reused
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
            with suppress(Exception):  # reading may fail, for example if a file has been closed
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
        if is_copied:
            self._room -= value.nbytes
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
                # Skip `__init__`: variables that only the constructor uses cannot affect a training step.
                used = (one for one in methods if isinstance(one, FunctionType) and one.__name__ != "__init__")
                self._follow(((one.__qualname__, one) for one in used), _Visit(path, cls))
        elif _is_users(value.__globals__.get("__name__")):
            self._function(visit._replace(depth_in_library=0, is_stateful=False))
        else:
            self._follow([(path, getattr(value, "__wrapped__", None))], visit)
            self._closure_of_library(_Visit(path, value, depth_in_library=visit.depth_in_library + 1))

    def _other_parts(self, visit: _Visit) -> None:
        """Follow, in the second pass, the references that `_code` skips.

        Examples are keyword defaults, property setters, and the functions that a library's function wraps.
        """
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
        """Follow the objects with a ``state_dict`` in a library function's closure, such as a hook's moving average."""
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
        if "environ" in function.__code__.co_names:
            self._distant.append(self._environment)
        for variables, name, depth in variables_used(function.__code__, function.__globals__):
            if depth > 1:
                self._distant.append(partial(self._variable, variables, name))
            else:
                self._variable(variables, name)

    def _environment(self) -> None:
        if environment.NAME not in self._seen and id(os.environ) not in SCRATCH_OBJECTS:
            self._seen[environment.NAME] = os.environ
            environment.watch()
            self.holders.append(holders.Environment(environment.NAME, os.environ))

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
            # An optimizer's hooks are not followed, because they run as part of the optimizer's update.
            if isinstance(value, torch.nn.Module):
                self._follow(((f"a hook of {path}", hook) for hook in vars(value)[name].values()), visit)

    def _module(self, visit: _Visit) -> None:
        path, module = visit.path, visit.value
        if "_orig_mod" in module._modules:
            self._visit(visit._replace(value=module._orig_mod))
            return
        # Skip the persistent buffers of a saved module: each task keeps its own copy of them, so they may change.
        of_tasks = set(module._buffers.keys()) - module._non_persistent_buffers_set if visit.is_saved else set()
        of_tasks = {key for key in of_tasks if module._buffers[key] is not None}
        for table in module._modules, module._parameters, module._buffers:
            self._open(holders.Attributes(path, table, of_tasks), visit)
        if not isinstance(module, torch.jit.ScriptModule | torch.fx.GraphModule):
            # Plain attributes are not in a module's `state_dict`. They hold temporaries, or the sums of a metric.
            self._open(holders.Attributes(path, vars(module), _OF_MODULES), visit._replace(is_stateful=False))


def _is_users(module: str | None) -> bool:
    return is_of_program(module) and not str(module).startswith("taskgraph.")


def _is_scratch(value: object) -> bool:
    with suppress(Exception):  # the object refuses to be pickled
        return kind_of(value) is SCRATCH
    return False

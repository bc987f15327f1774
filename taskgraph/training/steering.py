"""Tell which unsaved variables of ``after_step`` and its like steer the training, and which are only output.

No experiment can show that: a patience takes effect only after many steps, and these functions cannot be repeated. So
their source is followed once from top to bottom, with the real objects, and without running any of it.

A variable *steers* if it accumulates or remembers a measurement, and its value from an earlier step reaches
``trainer.stop()``, a change of a saved object, or the choice of the best weights. A flag, a cache or a clock reading
does not, since a new process can set it again. A finding ends the job, so what is not understood counts as harmless.
"""

from __future__ import annotations

import ast
import inspect
import linecache
import re
from collections import deque
from collections.abc import Container, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from types import CodeType, FunctionType, MethodType
from typing import Any, NamedTuple

import torch

from taskgraph.core.system.origin import is_of_program
from taskgraph.training.holders import UNSET, ChangedValue

Place = tuple[int, Any]
"""As `ChangedValue.place`."""
Sources = frozenset[object]

_MEASURED = frozenset({"a measurement"})
_CHANGING = "step", "load_state_dict", "add_param_group", "update_parameters"
"""The methods that change a saved object, besides PyTorch's methods that end with an underscore."""
_KEEPING = "state_dict", "save_pretrained"
_MOST_CALLS = 200


class _Value(NamedTuple):
    """What is known of an expression: its object, and the places that it is computed from.

    Attributes
    ----------
    is_saved, has_saved
        Whether it belongs to a saved object, and whether its items may, as those of ``model.parameters()`` do.
    is_record
        Whether it is the best or the latest measurement. Such a value passes a fixed limit in the step that sets it.
    """

    object: Any = UNSET
    sources: Sources = frozenset()
    is_saved: bool = False
    has_saved: bool = False
    is_record: bool = False


@dataclass
class _Frame:
    """A call of a function. `control` has the places that decide whether the current statement runs."""

    function: FunctionType
    variables: dict[str, _Value]
    control: Sources
    result: Sources = frozenset()


def steering_among(
    changes: Sequence[ChangedValue], functions: Iterable[Any], trainer: object, saved: Container[int]
) -> list[str]:
    """Return the paths of the changes that steer, given the functions of a step in their order and the saved ids."""
    numbers = [one for one in changes if _is_number_or_list(one.holder.read().get(one.key))]
    flow = _Flow({change.place for change in numbers}, trainer, saved)
    with suppress(Exception):  # source that has been edited since, or is nested too deeply
        for function in functions if numbers else ():
            flow.call(_Value(function), [_Value(trainer), _Value(sources=_MEASURED)], {}, frozenset())
    return [change.path for change in numbers if change.place in flow.steering & flow.remembering]


def _is_number_or_list(value: Any) -> bool:
    is_scalar = hasattr(type(value), "ndim") and value.ndim == 0
    return type(value) is not bool and (is_scalar or isinstance(value, int | float | list))


class _Flow:
    """Follows where the earlier values of some `changed` places go."""

    def __init__(self, changed: set[Place], trainer: object, saved: Container[int]) -> None:
        self._changed, self._trainer, self._saved = changed, trainer, saved
        self._written: dict[Place, Sources] = {}
        self._is_record: dict[Place | None, bool] = {}
        self._calls = 0
        self.steering: set[object] = set()
        self.remembering: set[object] = set()

    def call(self, callee: _Value, given: list[_Value], named: dict[Any, _Value], control: Sources) -> _Value | None:
        """Follow a call. Return None if it is not one of the user's functions."""
        function = callee.object
        if isinstance(function, partial):
            given = [*map(self._known, function.args), *given]
            function = function.func
        if isinstance(method := inspect.getattr_static(type(function), "__call__", None), FunctionType):
            function = MethodType(method, function)
        if isinstance(function, MethodType):
            given = [callee._replace(object=function.__self__), *given]
            function = function.__func__
        if isinstance(function, FunctionType):
            function = inspect.unwrap(function)  # as from ``torch.no_grad()``
        if not isinstance(function, FunctionType) or not is_of_program(function.__globals__.get("__name__")):
            return None
        self._calls += 1
        if self._calls > _MOST_CALLS or (body := _body_of(code := function.__code__, code.co_filename)) is None:
            return _Value()
        variables = dict.fromkeys(code.co_varnames + code.co_cellvars, _Value())
        variables |= dict(zip(code.co_varnames[: code.co_argcount], given, strict=False)) | named
        self._run(body, frame := _Frame(function, variables, control))
        return _Value(sources=frame.result)

    def _run(self, nodes: Iterable[ast.AST], frame: _Frame) -> None:
        for node in nodes:
            match node:
                case ast.If(test, body, orelse):
                    self._branch(self._value(test, frame).sources, body, orelse, frame)
                case ast.For(target, items, body):
                    item = self._derived([self._value(items, frame)])
                    self._assign(target, item._replace(is_saved=item.has_saved), frame)
                    self._run(body, frame)
                case ast.With(body=body) | ast.Try(body=body) | ast.While(body=body):
                    self._run(body, frame)
                case ast.Assign([ast.Tuple(targets)], ast.Tuple(parts)):
                    for target, part in zip(targets, [self._value(one, frame) for one in parts], strict=False):
                        self._assign(target, part, frame)
                case ast.Assign(targets, value):
                    for target in targets:
                        self._assign(target, self._value(value, frame), frame)
                case ast.AnnAssign(target, _, ast.expr() as value):
                    self._assign(target, self._value(value, frame), frame)
                case ast.AugAssign(target, _, value):
                    self._assign(target, self._derived([self._value(one, frame) for one in (target, value)]), frame)
                case ast.Return(ast.expr() as value):
                    frame.result |= self._value(value, frame).sources | frame.control
                case ast.Expr(value):
                    self._value(value, frame)

    def _branch(self, test: Sources, body: list[ast.stmt], orelse: list[ast.stmt], frame: _Frame) -> None:
        """Follow both branches. A write in either one hides the earlier value, which may then never be read."""
        before, outer, writes = self._written, frame.control, list[dict[Place, Sources]]()
        for branch in body, orelse:
            self._written, frame.control = dict(before), outer | test
            self._run(branch, frame)
            writes.append({place: one for place, one in self._written.items() if one is not before.get(place)})
        self._written = before | writes[0] | {at: one | writes[0].get(at, one) for at, one in writes[1].items()}
        returns = any(isinstance(node, ast.Return) for node in (*body, *orelse))
        frame.control = outer | test if returns else outer

    def _assign(self, target: ast.expr, value: _Value, frame: _Frame) -> None:
        sources = value.sources | frame.control
        match target:
            case ast.Name(name) if name in frame.variables:
                frame.variables[name] = value._replace(sources=sources)
            case ast.Tuple(parts) | ast.List(parts):  # which part has which sources is not known
                for part in parts:
                    self._assign(part, _Value(sources=value.sources & _MEASURED, is_saved=value.is_saved), frame)
            case ast.Name() | ast.Attribute() | ast.Subscript():
                owner, place, _ = self._locate(target, frame)
                if owner.is_saved:
                    self.steering |= sources
                elif place is None:
                    self._overwrite(owner, frame)
                else:
                    self._write(place, value, frame)

    def _write(self, place: Place, value: _Value, frame: _Frame) -> None:
        self._written[place] = value.sources | frame.control
        if value.sources & {place, *_MEASURED}:
            self.remembering.add(place)
        is_record = value.is_record or value.sources & {place, *_MEASURED} == _MEASURED
        self._is_record[place] = is_record and self._is_record.get(place, True)

    def _overwrite(self, container: _Value, frame: _Frame) -> None:
        self._written |= {place: frame.control for place in self._changed if place[0] == id(container.object)}

    def _locate(self, node: ast.expr, frame: _Frame) -> tuple[_Value, Place | None, Any]:
        """Return the owner of a variable, an attribute or an item, its place if that is known, and its object."""
        match node:
            case ast.Name(name):
                function = frame.function
                if cell := dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)).get(name):
                    with suppress(ValueError):  # it is not assigned yet
                        return _Value(), (id(cell), None), cell.cell_contents
                return _Value(), (id(function.__globals__), name), function.__globals__.get(name, UNSET)
            case ast.Attribute(base, name):
                owner = self._value(base, frame)
                found, attributes = inspect.getattr_static(owner.object, name, UNSET), None
                with suppress(AttributeError):
                    attributes = object.__getattribute__(owner.object, "__dict__")
                if isinstance(found, FunctionType) and name not in (attributes or ()):
                    found = MethodType(found, owner.object)
                return owner, (id(attributes), name), found
            case ast.Subscript(base, index):
                owner, key = self._value(base, frame), self._value(index, frame).object
                if isinstance(owner.object, dict) and isinstance(key, str | int):
                    return owner, (id(owner.object), key), dict.get(owner.object, key, UNSET)
                return owner, None, UNSET
        return _Value(), None, UNSET

    def _value(self, node: ast.AST, frame: _Frame) -> _Value:
        match node:
            case ast.Constant(constant):
                return _Value(constant)
            case ast.Name(name) if name in frame.variables:
                return frame.variables[name]
            case ast.Name() | ast.Attribute() | ast.Subscript():
                owner, place, found = self._locate(node, frame)
                sources = owner.sources | self._sources_of(place)
                if isinstance(node, ast.Attribute) and node.attr == "metrics" and owner.object is self._trainer:
                    sources |= _MEASURED
                if isinstance(node, ast.Subscript) and _reads_earlier_items(node.slice):
                    sources |= self._derived([owner]).sources
                is_saved = owner.is_saved or self._known(found).is_saved
                return _Value(found, sources, is_saved, is_record=self._is_record.get(place, False))
            case ast.Compare(left, _, [right]):
                sides = self._value(left, frame), self._value(right, frame)
                if any(one.is_record and not other.sources for one, other in (sides, sides[::-1])):
                    return _Value()
                return _Value(sources=sides[0].sources | sides[1].sources)
            case ast.Call():
                return self._value_of_call(node, frame)
            case ast.Lambda() | ast.ListComp() | ast.SetComp() | ast.DictComp() | ast.GeneratorExp():
                loops = getattr(node, "generators", ())  # the rest has its own variables
                return self._derived([self._value(loop.iter, frame) for loop in loops[:1]])
        parts = [self._value(part, frame) for part in ast.iter_child_nodes(node)]
        return _Value(sources=frozenset().union(*(part.sources for part in parts)))

    def _value_of_call(self, node: ast.Call, frame: _Frame) -> _Value:
        given = [self._value(one, frame) for one in node.args]
        named = {one.arg: self._value(one.value, frame) for one in node.keywords}
        if (result := self.call(self._value(node.func, frame), given, named, frame.control)) is not None:
            return result
        owner = self._value(getattr(node.func, "value", node.func), frame)
        name, arguments = getattr(node.func, "attr", None) or getattr(node.func, "id", ""), [*given, *named.values()]
        result = self._derived([owner, *arguments])
        has_model = any(one.is_saved and isinstance(one.object, torch.nn.Module) for one in arguments)
        if owner.object is self._trainer and name == "stop":
            self.steering |= frame.control
        elif owner.is_saved and (name in _CHANGING or name.endswith("_")):
            self.steering |= result.sources | frame.control
        elif (has_model or (owner.is_saved and name in _KEEPING)) and frame.control >= _MEASURED:
            self.steering |= frame.control  # a mere counter only shifts the steps at which weights are written
        elif name in ("append", "extend"):
            self.remembering.add((id(owner.object), None))
        elif name in ("update", "clear"):
            self._overwrite(owner, frame)
            for key, value in named.items():
                self._write((id(owner.object), key), value, frame)
        elif name in ("isnan", "isinf", "isfinite"):  # these notice a value in the step that brings it
            return _Value()
        sources = result.sources | (_MEASURED if result.has_saved else frozenset())
        return result._replace(sources=sources, is_record=name in ("min", "max"))

    def _known(self, value: object) -> _Value:
        return _Value(value, is_saved=id(value) in self._saved)

    def _derived(self, values: Sequence[_Value]) -> _Value:
        """Return what is computed from some values, including the items of those that are lists."""
        sources = frozenset().union(*(value.sources for value in values))
        items = (self._sources_of((id(one.object), None)) for one in values if isinstance(one.object, list | deque))
        return _Value(UNSET, sources.union(*items), has_saved=any(one.is_saved or one.has_saved for one in values))

    def _sources_of(self, place: Place | None) -> Sources:
        if place in self._written:
            return self._written[place]
        return frozenset({place} & self._changed)


def _reads_earlier_items(index: ast.expr) -> bool:
    """Return whether an index of a list surely reaches beyond the item that this step has appended."""
    return isinstance(index, ast.Slice) or re.fullmatch(r"-?\d+(?<!-1)", ast.unparse(index)) is not None


@lru_cache(256)
def _body_of(code: CodeType, file: str) -> list[ast.stmt] | None:
    """Return the statements of a function, or None without its source."""
    found: list[list[ast.stmt]] = []
    for node in ast.walk(ast.parse("".join(linecache.getlines(file)))):
        if isinstance(node, ast.FunctionDef) and node.name == code.co_name:
            if (node.decorator_list[0] if node.decorator_list else node).lineno == code.co_firstlineno:
                found.append(node.body)
        elif isinstance(node, ast.Lambda) and (code.co_name, code.co_firstlineno) == ("<lambda>", node.lineno):
            found.append([ast.Return(node.body)])
    return found[0] if len(found) == 1 else None

"""Read the values of a loop from a checkpoint, by path, without the program."""

from __future__ import annotations

import importlib.util
import json
import math
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph.core.checkpoints.file import LOOP, OBJECTS, WAITING, Part, Reader
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.checkpoints.values import (
    MASKED,
    SEQUENCES,
    Node,
    children,
    dtype_of,
    form_of,
    is_cut_off,
    leaves,
    numbers_in,
    unpacked_rows,
)
from taskgraph.core.protocol.checkpoints import Manifest, few
from taskgraph.core.protocol.paths import listed
from taskgraph.core.protocol.summary import Summary
from taskgraph.core.snapshots.object_index import MARK, ObjectIndex
from taskgraph.core.system.once import shared_logger
from taskgraph.core.tasks.framework import ATTRIBUTES
from taskgraph.errors import CheckpointDamaged, CheckpointError
from taskgraph.ids import TaskId

log = shared_logger(__name__)

_GLOBAL = "global "


def summary_of(reader: Reader) -> Summary | None:
    """Return the summary in the file of a task. None: it is that of a graph program, or has format 2."""
    head = reader.head
    if LOOP not in head.parts or head.format < 3:
        return None
    return Summary.decode(reader.read(head.parts.index(LOOP)))


def read_summary(store: CheckpointStore, manifest: Manifest, task: TaskId) -> Summary | None:
    """Do the same as `summary_of`, given a checkpoint. Raises CheckpointError."""

    def read() -> Summary | None:
        with store.open_task(manifest, task) as reader:
            return summary_of(reader)

    return store.patiently(read)


def _table(reader: Reader, first: int, numbers: Sequence[int]) -> dict[str, Node]:
    """Read a table. `numbers` are the parts that it refers to, counted from `first`, and last its own.

    A negative number stands for one of the first parts of the file: -1 for the first.
    """

    def part_of(node: Node) -> int:
        number: int = numbers[node["array"]]
        return first + number if number >= 0 else -1 - number

    def items_of(node: Node) -> list[Node]:
        if form_of(node) != "rows":
            return [node]
        stop = node["offset"] + 8 * len(node["codes"]) * node["rows"]
        rows = unpacked_rows(node["keys"], node["codes"], reader.read(part_of(node), node["offset"], stop))
        if node["keys"] is None:
            return rows
        return [{"dict": list(row.items())} if node["keys"] else {"tuple": row} for row in rows]

    def with_part(node: dict[str, Any]) -> dict[str, Any]:
        if type(node.get("list")) is list:  # no variable's node is a list
            return node | {"list": [item for one in node["list"] for item in items_of(one)]}
        is_array = type(node.get("array")) is int and type(node.get("strides")) is list
        return node | {"part": part_of(node)} if is_array else node

    return dict(json.loads(reader.read(first + numbers[-1]), object_hook=with_part))


def _table_of_graph(reader: Reader) -> dict[str, Node]:
    """Return the nodes of all that a task has protected: its objects, its arrays, and the bytes of ``save``."""
    head, table = reader.head, dict[str, Node]()
    first = head.parts.index(OBJECTS)
    for at, (part, length) in enumerate(zip(head.parts[:first], head.lengths, strict=False)):
        node = {"array": at, "part": at, "offset": 0}
        if part.shape is not None:
            faster = (
                part.shape[:axis] if part.order == "F" else part.shape[axis + 1 :] for axis in range(len(part.shape))
            )
            strides = [dtype_of(part.dtype).itemsize * math.prod(axes) for axes in faster]
            table[part.name] = node | {"dtype": part.dtype, "shape": part.shape, "strides": strides, "type": "array"}
        elif length > len(MARK) and reader.read(at, 0, len(MARK)) == MARK:
            index = ObjectIndex.decode(reader.read(at))
            table |= _table(reader, first + index.start, index.numbers)
        elif part != WAITING:
            table[part.name] = node | {"dtype": "u1", "shape": [length], "strides": [1], "type": "bytes"}
    return table


class Values(Mapping[str, Any]):
    """The variables of one task: ``values["U"]``, ``values["model.layers[0].w"]``.

    Each access reads what lies below that path, and nothing else. An object comes as a dictionary of its attributes,
    without those that only the program can read. A distributed array comes as a whole, from the files of all its tasks.

    Raises
    ------
    KeyError
        On access, if there is no such path.
    TaskgraphError
        On access, if the file is damaged, or if only the program can read the value.
    """

    def __init__(self, store: CheckpointStore, manifest: Manifest, task: TaskId, reader: Reader) -> None:
        self._store, self._manifest, self._task = store, manifest, task
        self._is_old, self._is_of_graph = reader.head.format < 3, Part(ATTRIBUTES) in reader.head.parts
        summary = summary_of(reader)
        self._step = summary and summary.step  # the next one of the loop, if that is known
        self._table: dict[str, Node] = {}  # see `taskgraph.core.checkpoints.values`
        self._others: dict[TaskId, Values] = {task: self}
        try:
            if OBJECTS in reader.head.parts:
                self._table = _table_of_graph(reader)
            elif summary is not None and summary.table is not None:
                self._table = _table(reader, reader.head.parts.index(LOOP), (*summary.parts, summary.table))
        except (LookupError, TypeError, ValueError, RecursionError, struct.error) as error:
            raise CheckpointDamaged(f"its table cannot be read: {error!r}") from error

    def __repr__(self) -> str:
        step = "" if self._step is None else f" at step {self._step}"
        return f"<task {self._task}{step}: {', '.join(self._table) or 'no values'}>"

    def __len__(self) -> int:
        return sum(form_of(self._node(name)) != "absent" for name in self._table)

    def __iter__(self) -> Iterator[str]:
        self._warn_of_omissions("the task", [(name, self._node(name)) for name in self._table])
        return (name for name in self._table if form_of(self._node(name)) != "absent")

    def __contains__(self, path: object) -> bool:
        return isinstance(path, str) and any(form_of(self._follow(one)) != "absent" for one in self._find(path))

    def __getitem__(self, path: str) -> Any:
        node = self._node(path)
        if form_of(node) == "absent":
            raise CheckpointError(f"{path} ({node['type']}) cannot be read without the program: {node['absent']}")
        self._warn_if_cut_off(path, node)
        return self._reading(lambda reader: self._value(node, reader, _as_it_was, {}))

    def _warn_of_omissions(self, whole: str, nodes: Iterable[tuple[str, Node]]) -> None:
        """Name the values of a graph's task that a reader does not get."""
        absent = [(path, one) for path, one in nodes if form_of(one) == "absent" and not is_cut_off(one)]
        if self._is_of_graph and absent:
            reasons = [f"{path} ({one['absent']})" for path, one in absent]
            log.warning("%s lacks what only the program can read or build: %s", whole, listed(reasons))

    def _warn_if_cut_off(self, path: str, node: Node) -> None:
        self._warn_of_omissions(path, leaves(path, node))
        if missing := [at for at, one in leaves(path, node) if is_cut_off(one)]:
            log.warning(
                "%s is incomplete: %s lie beyond the values that other programs can read of one variable. They are "
                "None in a list or a tuple, and left out elsewhere. To read a long history, keep its columns in arrays",
                path,
                listed(missing),
            )

    def _arrays(self, path: str) -> dict[str, NDArray[Any]]:
        """Return the arrays, numbers and texts below a path as arrays of NumPy, each by the rest of its path."""
        self._warn_if_cut_off(path, self._node(path))
        nodes = {rest: self._follow(one) for rest, one in leaves("", self._node(path))}
        wanted = {rest: one for rest, one in nodes.items() if form_of(one) not in ("absent", "dict", "object", "set")}
        found = self._reading(
            lambda reader: {rest: self._value(one, reader, _for_numpy, {}) for rest, one in wanted.items()}
        )
        arrays = {rest: _as_array(one) for rest, one in found.items()}
        return {rest: one for rest, one in arrays.items() if one is not None}

    def _node(self, path: str) -> Node:
        """Return the node at a path. The word ``global`` may be left out, and ``["key"]`` stands for ``['key']``."""
        for node in self._find(path):
            return self._follow(node)
        if self._is_old:
            raise KeyError(
                f"{path}: this checkpoint has the old format 2, which only the program that wrote it can read"
            )
        raise KeyError(f"{path}: task {self._task} has only {few(self._table.keys()) or 'values that are not stored'}")

    def _find(self, path: str) -> Iterator[Node]:
        for spelling in (path, _GLOBAL + path, path.replace('"', "'")):
            yield from self._below(self._table.items(), spelling)

    def _below(self, nodes: Any, path: str) -> Iterator[Node]:
        for label, node in nodes:
            if path == label:
                yield node
            elif path.startswith(label):
                yield from self._below(children(self._follow(node)), path[len(label) :])

    def _follow(self, node: Node) -> Node:
        if form_of(node) == "same":
            node = next(self._below(self._table.items(), node["same"]))
        parts = children(node) if form_of(node) == "object" and node["type"] == MASKED else ()
        # A masked array is absent as a whole if its numbers or its mask are.
        return next((found for _, one in parts if form_of(found := self._follow(one)) == "absent"), node)

    def _reading(self, read: Callable[[Reader], Any]) -> Any:
        def attempt() -> Any:
            with self._store.open_task(self._manifest, self._task) as reader:
                try:
                    return read(reader)
                except (LookupError, TypeError, ValueError, RecursionError, StopIteration) as error:
                    raise CheckpointDamaged(f"its table does not fit its parts: {error!r}") from error

        return self._store.patiently(attempt)

    def _value(self, node: Node, reader: Reader, convert: Callable[..., Any], made: dict[int, Any]) -> Any:
        """Return what a node stands for. `made` has what was read so far, as objects may refer to each other."""
        node = self._follow(node)
        form = form_of(node)
        if form == "plain" or form == "absent":
            return node if form == "plain" else None
        if id(node) in made:
            return made[id(node)]
        made[id(node)] = None

        def inner(one: Node) -> Any:
            return self._value(one, reader, convert, made)

        if form == "array":
            made[id(node)] = convert(self._whole(node) if "whole" in node else self._array(node, reader), node)
            if "subclass" in node:
                log.warning("the checkpoint returns only the numbers of %s", node["subclass"])
        elif node.get("type") == MASKED:
            made[id(node)] = np.ma.MaskedArray(**{name: inner(one) for name, one in node[form]})
        elif form == "complex":
            made[id(node)] = complex(*node[form])
        elif form in SEQUENCES:
            made[id(node)] = SEQUENCES[form](map(inner, node[form]))
        else:
            items = made[id(node)] = {}
            stored = (pair for pair in node[form] if "absent" not in map(form_of, map(self._follow, pair)))
            items.update((inner(key), inner(one)) for key, one in stored)
        return made[id(node)]

    def _whole(self, node: Node) -> NDArray[Any]:
        """Put a distributed array together from the shards of its tasks."""
        whole = np.empty(node["whole"]["shape"], dtype_of(node["dtype"]))
        for task in numbers_in(node["whole"]["tasks"]):
            with self._store.open_task(self._manifest, task) as reader:
                if task not in self._others:
                    self._others[task] = Values(self._store, self._manifest, task, reader)
                shard = self._others[task]._node(node["whole"]["path"])
                indices = [np.array(numbers_in(ranges), int) for ranges in shard["whole"]["indices"]]
                if all(map(len, indices)):
                    whole[np.ix_(*indices)] = self._others[task]._array(shard, reader)
        return whole

    def _array(self, node: Node, reader: Reader) -> NDArray[Any]:
        dtype, shape, strides = dtype_of(node["dtype"]), node["shape"], node["strides"]
        if 0 in shape:
            return np.empty(shape, dtype)
        spans = [stride * (length - 1) for stride, length in zip(strides, shape, strict=True)]
        low, high = sum(span for span in spans if span < 0), sum(span for span in spans if span > 0) + dtype.itemsize
        memory = reader.read(node["part"], node["offset"] + low, node["offset"] + high)
        array: NDArray[Any] = np.ndarray(shape, dtype, memory, -low, strides)
        return array if array.flags.c_contiguous or array.flags.f_contiguous else array.copy()


def _as_it_was(array: NDArray[Any], node: Node) -> Any:
    """Return what an array stands for. Without PyTorch a tensor stays an array."""
    match node.get("type"):
        case "tensor" if importlib.util.find_spec("torch") is not None:
            import torch

            return torch.from_numpy(array).view(getattr(torch, node["element"]))
        case "array" | "scalar" if node.get("element") and importlib.util.find_spec("ml_dtypes") is not None:
            array = array.view(getattr(importlib.import_module("ml_dtypes"), node["element"]))
            return array if node["type"] == "array" else array[()]
        case "scalar":
            return _for_numpy(array, node)[()]
        case "list":
            return array.tolist()
        case "bytes":
            return array.tobytes()
    return _for_numpy(array, node)


def _for_numpy(array: NDArray[Any], node: Node) -> NDArray[Any]:
    """Return an array as NumPy can compute with it. It has no bfloat16, which is the upper half of a float32."""
    return (array.astype(np.uint32) << 16).view(np.float32) if node.get("element") == "bfloat16" else array


def _as_array(value: object) -> NDArray[Any] | None:
    try:
        array = np.asarray(value)
    except ValueError:  # a list of lists of different lengths
        return None
    return None if array.dtype.hasobject else array

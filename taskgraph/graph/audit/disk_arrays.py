"""Find arrays on disk that a task accumulates into. They are not rolled back, so repeated epochs count twice.

Unlike memory, a file outlives its process. An epoch may therefore safely overwrite its own part, or read what earlier
epochs have written elsewhere. The first use after a boundary decides. It is a mistake if it is an update such as
``+=``, or a read of an array in which the same elements change repeatedly.
"""

from __future__ import annotations

import inspect
import io
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from types import CodeType, FrameType, FunctionType, MethodType
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from taskgraph.core.protocol.paths import is_within
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.stored.wording import lost_state
from taskgraph.core.system.file_use import mapped_files
from taskgraph.core.system.invocation import shown
from taskgraph.core.system.origin import is_of_program
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import UsageError
from taskgraph.graph.attributes.state import AttributeState
from taskgraph.graph.audit.attribute_watch import AttributeWatch, attributes_of_task
from taskgraph.ids import Epoch
from taskgraph.state.comparing.excerpts import some_of
from taskgraph.state.cpython.attribute_use import AttributeUse, use_of, uses_of_parameter
from taskgraph.state.finding.entries import is_our_module
from taskgraph.state.objects.kinds import BASE, SCRATCH
from taskgraph.state.objects.mapped import is_on_disk
from taskgraph.state.outputs.emptied_files import take_emptied
from taskgraph.state.registry.adapter import SCRATCH_OBJECTS
from taskgraph.state.registry.gaps import Gap

# Follow a value into the program's functions that are about to receive it, by reading their bytecode.

DEPTH = 3
"""The maximum depth of nested calls that are followed."""


def followed(use: AttributeUse, value: object, frame: FrameType) -> Iterator[AttributeUse]:
    """Yield the uses that a frame is about to make of a value: `use` itself, or the uses in the function it calls."""
    # Read `f_locals` only if needed, because before Python 3.13 it keeps the values of the variables alive.
    is_local = use.call is not None and not _locals_of(frame.f_code).isdisjoint(use.call.function[:1])
    return _followed(use, value, frame.f_locals if is_local else frame.f_globals, DEPTH)


def _locals_of(code: CodeType) -> set[str]:
    return {*code.co_varnames, *code.co_cellvars, *code.co_freevars}


def _followed(use: AttributeUse, value: object, variables: Mapping[str, object], depth: int) -> Iterator[AttributeUse]:
    callee = None if use.overwrites or not depth else _callee(use, value, variables)
    if callee is None:
        yield use
        return
    function, parameter, labels, bound = callee
    code = function.__code__
    known = {name: function.__globals__.get(name) for name in set(code.co_names) - _locals_of(code)} | bound
    for inner in uses_of_parameter(code, parameter):
        yield from _followed(inner._replace(labels=(*labels, *inner.labels)), value, known, depth - 1)


def _callee(
    use: AttributeUse, value: object, variables: Mapping[str, object]
) -> tuple[FunctionType, str, tuple[str, ...], dict[str, object]] | None:
    """Find the function of the program to which a use passes part of a value, or return None.

    Returns the function, the name of the parameter that receives the part, the labels of the part, and for a method a
    dict that maps the name of ``self`` to its object.
    """
    if use.call is None:
        return None
    path, argument = use.call
    if path:
        function, labels = _reached(variables.get(path[0]), path[1:]), use.labels
    elif all(label.startswith(".") for label in use.labels):
        function, labels = _reached(value, [label[1:] for label in use.labels]), use.labels
        if isinstance(function, MethodType):
            if not labels or function.__self__ is not _reached(value, [label[1:] for label in labels[:-1]]):
                return None  # an attribute holds the method of another object
            labels = labels[:-1]
        elif isinstance(function, FunctionType):
            return None
    else:
        return None
    if not isinstance(function, FunctionType | MethodType | type):
        function = _reached(function, ["__call__"])
    plain = function.__func__ if isinstance(function, MethodType) else function
    if not isinstance(plain, FunctionType) or not is_of_program(plain.__globals__.get("__name__")):
        return None
    code, bound = plain.__code__, {}
    if code.co_flags & (inspect.CO_GENERATOR | inspect.CO_COROUTINE):  # the call does not run it
        return None
    names = code.co_varnames[: code.co_argcount]
    if isinstance(function, MethodType) and names:
        bound, names = {names[0]: function.__self__}, names[bool(path) :]
    if isinstance(argument, str):
        is_named = argument in code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
        return (plain, argument, labels, bound) if is_named else None
    return (plain, names[argument], labels, bound) if argument < len(names) else None


def _reached(owner: object, names: list[str] | tuple[str, ...]) -> object:
    """Follow a chain of attributes without running properties or other user code. Return None if it breaks off."""
    for name in names:
        found = inspect.getattr_static(owner, name, None)
        is_method = isinstance(found, FunctionType) and found is inspect.getattr_static(type(owner), name, None)
        owner = MethodType(found, owner) if is_method else found.__func__ if type(found) is staticmethod else found
    return owner


_SAMPLE = 4096
_MOST_SAMPLES = 8
"""The most times that one array is sampled. The audit's budget counts only CPU time, so it would miss the disk
waits."""
_COMPRESSORS = "gzip", "bz2", "lzma", "compression.zstd._zstdfile"
_FLUSHES = ".flush", ".sync"


class _History(NamedTuple):
    """The last sample of an array, which of its elements have changed, and the number of samples so far."""

    sample: NDArray[Any]
    has_changed: NDArray[np.bool_]
    count_: int


class DiskArrays:
    """Judges how one task's epochs use the writable arrays on disk that are reachable from its attributes.

    Parameters
    ----------
    find
        Returns such arrays within an attribute, by path. We keep no reference to them, since the program may rely on
        dropping one to close its file.

    Attributes
    ----------
    watched
        The paths that await their first use, by attribute.
    """

    def __init__(self, find: Callable[[str], Mapping[str, Any]]) -> None:
        self._find = find
        self.watched: dict[str, set[str]] = {}
        self._used: dict[str, list[str]] = {}
        self._histories: dict[tuple[str, str], _History] = {}
        self._accumulated: dict[str, str] = {}
        self._reported: set[str] = set()

    def watch(self, names: Iterable[str]) -> None:
        """Await the next use of the arrays within some attributes."""
        self.watched = {name: set(self._find(name)) for name in names if name not in self._reported}
        self._used = {name: [] for name in self.watched}

    def on_use(self, name: str, use: AttributeUse) -> None:
        """Judge a use of an attribute by an epoch."""
        part, used = "".join(use.labels), self._used[name]
        path = next((one for one in self.watched.get(name, ()) if is_within(part, one)), None)
        if path is None or part.endswith(_FLUSHES) or any(is_within(part, one) or is_within(one, part) for one in used):
            return
        used.append(part)
        is_read = not (use.overwrites or use.is_doubtful or "." in part.removeprefix(path))  # a method may do either
        if use.updates or (is_read and self._is_rewritten(name, path)):
            self._accumulated[name] = path
            del self.watched[name]

    def findings(self, task: int) -> list[tuple[str, Gap]]:
        """Return each attribute that has been accumulated into since the last call."""
        found, self._accumulated = self._accumulated, {}
        self._reported.update(found)
        why = "an array on disk that epochs accumulate into: after a failure, repeated epochs would count twice"
        remedy = (
            "Accumulate into an array in memory, and write that to the file in exit or with ctx.on_commit. If the "
            "result does not depend on what it holds, pass it to tg.scratch"
        )
        return [(name, Gap(f"self.{name}{path} of task {task}", why, remedy)) for name, path in found.items()]

    def _is_rewritten(self, name: str, path: str) -> bool:
        """Take a sample of an array, and return whether one of its elements has now changed for the second time."""
        last = self._histories.get((name, path))
        if last is not None and last.count_ >= _MOST_SAMPLES:
            return False
        with suppress(Exception):  # a library may raise anything, and an HDF5 group has no elements
            sample = _sample_of(self._find(name)[path])
            count = 1 if last is None else last.count_ + 1
            earlier = changed = np.zeros(len(sample), bool)
            if last is not None and last.sample.shape == sample.shape:
                earlier, changed = last.has_changed, (sample != last.sample).any(axis=1)
            self._histories[name, path] = _History(sample, earlier | changed, count)
            return bool((earlier & changed).any())
        return False


def _sample_of(array: Any) -> NDArray[np.uint8]:
    """Return the bytes of some elements, one per row. Of a library's array, read a corner, to touch few chunks."""
    if isinstance(array, np.ndarray):
        elements = some_of(array, _SAMPLE)
    else:
        edge = round(_SAMPLE ** (1 / max(len(array.shape), 1)))
        elements = array[tuple(slice(edge) for _ in array.shape)]
    elements = np.array(elements).reshape(-1)
    return elements.view(np.uint8).reshape(len(elements), elements.itemsize)


class FilesOfTask:
    """Watches the compressed files that a task holds open for writing, and its arrays on disk, during some epochs."""

    def __init__(self, replica: Replica) -> None:
        self._replica, self._watch = replica, cast("AttributeWatch | None", None)
        self._arrays = DiskArrays(lambda name: self._held(name, is_on_disk))
        self._names = [name for name in attributes_of_task(replica.task) if self._held(name, is_on_disk)]
        outputs = ((name, self._held(name, _has_own_buffer)) for name in attributes_of_task(replica.task))
        self._outputs = {name + path: (one, one.tell()) for name, found in outputs for path, one in found.items()}

    def _held(self, name: str, is_wanted: Callable[[Any], bool]) -> dict[str, Any]:
        """Return the wanted objects that `init` has stored within an attribute, by path."""
        objects, start = cast("AttributeState", self._replica.attributes).objects, f"self.{name}"
        found = {
            one.path: one.value for one in objects.watch.nodes.values() if one.root == start and one.kind is SCRATCH
        }
        if (own := objects.driver.paths.get(id(attributes_of_task(objects.task).get(name)))) is not None:
            start = own
            found = {
                path: one
                for path, one in objects.driver.objects.items()
                if f"{path}.".startswith((f"{own}.", f"{own}["))
            }
        wanted = ((path, one) for path, one in found.items() if id(one) not in SCRATCH_OBJECTS and is_wanted(one))
        return {path.removeprefix(start).removesuffix(BASE): one for path, one in wanted}

    def watch(self) -> None:
        """Await the next use of the arrays."""
        self.close()
        self._arrays.watch(self._names)
        if self._arrays.watched:
            self._watch = AttributeWatch(self._replica.task, self._arrays.watched, self._on_access)

    def _on_access(self, name: str, frame: FrameType | None) -> None:
        if frame is None or not self._replica.calls.is_open or is_our_module(frame.f_globals.get("__name__", "")):
            return  # only epochs are repeated
        use = use_of(frame.f_code, frame.f_lasti, name)
        for inner in () if use is None else followed(use, attributes_of_task(self._replica.task).get(name), frame):
            self._arrays.on_use(name, inner)

    def findings(self) -> list[tuple[str, Gap]]:
        """Return a gap for each file that a repeated epoch would spoil, once."""
        self.close()
        found = self._arrays.findings(self._replica.id)
        for path in [path for path, (file, at) in self._outputs.items() if not file.closed and file.tell() != at]:
            del self._outputs[path]
            why = "a compressed file that stays open while the task writes to it, so a failure would damage it"
            found.append((path, Gap(f"self.{path} of task {self._replica.id}", why, _WRITE_LATER)))
        return found

    def close(self) -> None:
        """Leave the task and its class as they were."""
        if self._watch is not None:
            self._watch.close()
            self._watch = None


def _has_own_buffer(value: object) -> bool:
    """Return whether a file that is open for writing holds data that flushing it does not make readable."""
    binary = value.buffer if isinstance(value, io.TextIOWrapper) else value
    return (
        isinstance(binary, io.BufferedIOBase)
        and type(binary).__module__ in _COMPRESSORS
        and not binary.closed
        and binary.writable()
    )


_WRITE_LATER = "Open it with mode 'a' and close it in each epoch. If it is only a log, pass it to tg.scratch"


# Detect that the driver or `init` has emptied a mapped array that the tasks read, when they ran again.


def refuse_emptied_arrays(boundary: Epoch, mappings_read: Callable[[], Collection[str]]) -> None:
    """Raise `UsageError` if the tasks would go on from `boundary` with such an array."""
    emptied = take_emptied()
    mapped = mapped_files() if emptied and boundary else ()
    by_real_path = {real: old for path, old in emptied.items() if (real := os.path.realpath(path)) in mapped}
    # When the command is repeated after this error, emptying the file once more loses nothing.
    lost = {real: old for real, old in by_real_path.items() if old.is_lost() or old.was_rescued()}
    if lost and (read := [lost[real] for real in sorted(lost.keys() & mappings_read())]):
        for old in read:
            if not old.was_rescued():
                old.rescue()
        raise UsageError(
            f"{lost_state(shown(old.path) for old in read)}. Then put the copy FILE.old-* back, if there is one, "
            "or start from scratch with resume='never'"
        )

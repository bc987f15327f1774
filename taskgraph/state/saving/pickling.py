"""Pickle the state of a loop, and the values that a task has received.

Plain pickle is not enough for a restore. It would duplicate objects that the setup code recreates, turn views into
independent arrays, copy large arrays, and reject many objects, such as closures and weak references. `StatePickler`
therefore stores a recreated object as its path, keeps views as views, keeps large arrays out of the pickle, and adds
reducers for the other types.

To *reduce* an object is to return a function and arguments that recreate it, as ``__reduce__`` does. An *atom* is a
number, a string, short bytes, None, or a tuple of atoms. For *records*, see `taskgraph.state.objects.records`.
"""

from __future__ import annotations

import collections
import ctypes
import gc
import importlib
import io
import operator
import pickle
import pkgutil
import sys
import types
import warnings
import weakref
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from concurrent import futures
from contextlib import contextmanager
from typing import Any

import cloudpickle
import numpy as np
from numpy.typing import NDArray

from taskgraph._native.state.objects import PerType, SkipsAtoms, checksum_of_atoms
from taskgraph.core.system.origin import REPLACEMENTS, is_class_of_function, is_of_program
from taskgraph.core.tasks.device_memory import DeviceMemory
from taskgraph.core.tasks.framework import Stored
from taskgraph.core.tasks.pickled_names import Unpickler, is_at_module_level, reduce_ours
from taskgraph.core.tasks.pickled_names import find as find_ours
from taskgraph.core.tasks.stored_code import is_from_other_python, reduce_code
from taskgraph.state.cpython.flow import assigned
from taskgraph.state.cpython.itertools_fields import accept_old_pickles
from taskgraph.state.cpython.sets import fill_set, layout_of
from taskgraph.state.finding.entries import LeftOut
from taskgraph.state.finding.owners import Owners, Translation, refuse_unlike
from taskgraph.state.finding.walk import MANY, Unkeepable, container_advice
from taskgraph.state.objects import finalizers
from taskgraph.state.objects.constants import NAMES, reduce_constant
from taskgraph.state.objects.devices import AllocationOf
from taskgraph.state.objects.dict_views import reduce_dict_view
from taskgraph.state.objects.draws import reduce_without_draws, takes_part_in_saving
from taskgraph.state.objects.files import CSV_READER, reduce_file, reduce_reader
from taskgraph.state.objects.generators import reduce_generator
from taskgraph.state.objects.iterators import reduce_wrapper
from taskgraph.state.objects.kinds import SCRATCH, can_be_pickled, reduced
from taskgraph.state.objects.packed import ArrayContent, Large, Packed, from_parts, is_large
from taskgraph.state.objects.records import AS_NUMBER, begins_alike, in_pieces, joined, reduce_number
from taskgraph.state.objects.reopened import reduce_output
from taskgraph.state.objects.views import (
    array_of,
    base_of,
    reduce_array,
    reduce_memoryview,
    reduce_records,
    reduce_view,
)
from taskgraph.state.objects.whole import fill_whole, is_kept_whole, is_simple, reduce_plain, reduce_whole
from taskgraph.state.registry.adapter import SCRATCH_OBJECTS, adapter_of, libraries, mark_as_scratch
from taskgraph.state.registry.attributes import array_attributes
from taskgraph.state.registry.words import words
from taskgraph.state.saving.first_rows import Spliced, items_of


class CannotCopy(pickle.PicklingError):
    """An object cannot be pickled. The message says what to write instead."""


def dumps(value: object) -> bytes:
    """Pickle a self-contained value, such as a received one, with no references by path. `loads` reads the result."""
    stream = io.BytesIO()
    StatePickler(stream, {}, NO_TASK, None).dump(value)
    return stream.getvalue()


def loads(pickled: bytes) -> Any:
    """Return the value that `dumps` has pickled."""
    return StateUnpickler((pickled, ())).load()


def pack(value: object) -> Packed:
    """Pickle a self-contained value, keeping its large arrays outside the pickle without copying them."""
    stream = io.BytesIO()
    pickler = StatePickler(stream, {}, NO_TASK, [])
    pickler.dump(value)
    return Packed(stream.getvalue(), tuple(pickler.large or ()))


def unpack(parts: Sequence[Stored]) -> Any:
    """Return the value that `pack` has pickled, given the parts of a snapshot as `Places.parts` arranges them."""
    return StateUnpickler(from_parts(parts)).load()


NO_TASK = object()
"""The value of the `task` argument when there is no task."""

_OF_CODE = (
    "argcount", "posonlyargcount", "kwonlyargcount", "nlocals", "stacksize", "flags", "code", "consts", "names",
    "varnames", "filename", "name", "qualname", "firstlineno", "linetable", "exceptiontable", "freevars", "cellvars",
)  # fmt: skip
_DEPTH = 10_000
_CONTAINERS = (list, tuple, dict)
_MOST_NESTED = 100
_LIST_ITERATORS: tuple[type, ...] = (type(iter([])), type(reversed([])))
_REPLACED = frozenset({set, frozenset, ArrayContent, Spliced, Owners, *_LIST_ITERATORS})


@contextmanager
def _deep_recursion() -> Iterator[None]:
    """Raise the recursion limit, so that long chains of objects can be pickled. They need up to 3 MB of stack."""
    before = sys.getrecursionlimit()
    sys.setrecursionlimit(max(before, _DEPTH))
    try:
        yield
    finally:
        sys.setrecursionlimit(before)


class StatePickler(SkipsAtoms, cloudpickle.Pickler):  # type: ignore[misc]
    """A pickler that stores the objects that also exist after a restart as their paths, and views as views.

    Parameters
    ----------
    paths
        The paths of the objects that also exist after a restart, by id.
    task
        The task that `comm` belongs to, or `NO_TASK`. The pickle only refers to it.
    large
        The list to which large values are appended. With None, they go into the pickle.
    memory
        The arrays and tensors that also exist after a restart. New arrays and tensors may share their memory.
    is_state
        Whether the value is the state of a loop, rather than a result or a message.
    is_deep
        Whether the value has chains of objects that exceed the recursion limit. If so, some objects are pickled empty,
        and their contents follow after the value.

    Attributes
    ----------
    around
        For the code of each nested function: the variables that it may share with a running function, each with whether
        the running function may reassign it.
    left_out
        If this is a dictionary, scratch objects that cannot be pickled are omitted, and added to it by id.
    copies
        Unless this is None, the records in long lists are pickled in bulk. It has the ids of the lists that are shallow
        copies of lists in `paths`.
    types
        The classes of the objects that were reduced.
    adapted
        One of the objects that adapters have reduced, for each function that makes them again.
    weak
        Weak references to the targets of all pickled weak references.
    first_finalizer
        Unless this is None, the finalizers after this `finalizers.next_number` are saved with their objects.
    """

    def __init__(
        self,
        stream: io.BytesIO,
        paths: Mapping[int, str],
        task: object,
        large: list[Large] | None,
        memory: Sequence[object] = (),
        *,
        is_state: bool = False,
        is_deep: bool = False,
    ) -> None:
        super().__init__(stream, protocol=5)
        self._is_state, self._is_deep = is_state, is_deep
        self._nested = 0
        self._later: list[tuple[object, object]] = []
        self._memory = [make(memory) for make in libraries.shared_memory]
        self._scratch: set[int] = set()
        self.left_out: dict[int, object] | None = None
        self.paths, self.replaced = paths, _REPLACED
        self.watched = {id(task), id(find_ours), *SCRATCH_OBJECTS}
        self._task = task
        self.large = large
        self.types: set[type] = set()
        self.adapted: dict[int, object] = {}
        self.ordinary, self.exceptions = set(), (SCRATCH_OBJECTS, NAMES)
        self.is_simple = is_simple if is_state else lambda cls: False
        self.make_array = None if self._memory else array_of
        self.weak: list[weakref.ref[Any]] = []
        self.first_finalizer: int | None = None
        self._containers: dict[int, object] = {}
        self.copies: Container[int] | None = None
        self._lists: dict[int, tuple[object, bool]] = {}  # by id: each long list, and whether it is pickled in bulk
        self._indices: dict[int, int] = {}
        self.around: dict[types.CodeType, dict[str, bool]] = {}

    def _refuse_late_binding(self, function: types.FunctionType) -> None:
        """Refuse a closure created in the loop if a variable that it shares with a running function is reassigned.

        After a restore, the closure would have its own copy of the variable, so the two would no longer see each
        other's assignments.
        """
        code = function.__code__
        around = self.around.get(code, {})
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            if id(cell) in self.paths or name not in around:
                continue
            where = f"{function.__name__} in line {code.co_firstlineno} was defined {words().in_the_loop} and"
            if name in assigned(code):
                raise CannotCopy(
                    f"{where} assigns {name}, a variable of an enclosing function: define it "
                    f"{words().before_the_loop}. {container_advice()}"
                )
            if around[name]:
                raise CannotCopy(
                    f"{where} reads {name}, which {words().the_loop} reassigns: bind the value as a default argument, "
                    f"{name}={name}. {container_advice()}"
                )

    def _reduce_function(self, function: types.FunctionType) -> Any:
        """Reduce a function together with its closure cells, so that it still shares them with other functions."""
        make, (*arguments, _), (attributes, slots), *more = cloudpickle.Pickler.reducer_override(self, function)
        return make, (*arguments, function.__closure__), (attributes, slots | {"__closure__": None}), *more

    def _reduce_proxy(self, proxy: Any) -> tuple[Any, ...]:
        """Reduce a `weakref.proxy`, including its callback."""
        try:
            target = proxy.__reduce_ex__.__self__
        except ReferenceError:
            return _dead_proxy, ()
        self._add_weak(target)
        return weakref.proxy, (target, *gc.get_referents(proxy))

    def _add_weak(self, target: object) -> None:
        """Note the target of a weak reference in `weak`. Classes are never freed, unless a function defined them."""
        if target is not None and (not isinstance(target, type) or is_class_of_function(target)):
            self.weak.append(weakref.ref(target))

    def dump(self, value: object) -> None:
        """Pickle `value`, followed by further pickles with the contents that were deferred."""
        with _deep_recursion():
            super().dump(value)
            self._dump_later()
            if self.first_finalizer is not None and (pending := finalizers.pending_since(self.first_finalizer)):
                memo = self.memo.copy()
                self._later = [(None, one) for one in pending if id(one[0][1]) in memo or self._is_known(one[0][1])]
                self._dump_later()

    def _dump_later(self) -> None:
        while self._later:
            later, self._later = self._later, []
            super().dump(later)

    def _defer_content(self, made: tuple[Any, ...], value: object) -> tuple[Any, ...]:
        """Return the reduction `made`, deferring its content if that is needed to limit the depth of recursion.

        With `is_deep`, about one object in `_MOST_NESTED` is pickled empty, and `dump` writes its content afterwards.
        """
        self._nested += 1
        # A custom `__hash__` may read attributes as soon as the object is put into a set or dictionary.
        has_plain_hash = type(value).__hash__ in (None, object.__hash__)
        if not self._is_deep or self._nested < _MOST_NESTED or not has_plain_hash:
            return made
        self._nested = 0
        make, arguments, content, *_ = made
        self._later.append((value, content))
        return make, arguments

    def stand_in(self, value: Any) -> Any:
        """Return the persistent id that replaces `value` in the pickle, or None to pickle it normally.

        `SkipsAtoms` filters out most objects in compiled code, and calls this only for likely candidates.
        """
        if value is self._task:
            return ("task",)
        if value is find_ours:
            return ("find",)
        path = self.paths.get(id(value))
        if path is not None:
            return path if type(value) is not str else ("text", path, value.encode(errors="surrogatepass"))
        if id(value) in SCRATCH_OBJECTS and id(value) not in self._scratch and self._is_state:
            if self._leaves_out(value):
                return None
            self._scratch.add(id(value))  # the loop has created it, so it must be pickled, and marked again on loading
            self._later.append((value, None))
        if type(value) is float and value != value:
            return ("nan", id(value))
        if type(value) is set or type(value) is frozenset:
            return self._set(value)
        is_long = type(value) is list and self.copies is not None and len(value) >= MANY
        may_be_plain = self.large is not None and type(value) in _CONTAINERS and not (is_long and begins_alike(value))
        if may_be_plain and checksum_of_atoms(value):
            return self._plain(value)
        if is_long:
            return self._records(value)
        if type(value) is Owners:
            return ("owners", value.pickled)
        if type(value) is Spliced:
            return ("spliced", *value.parts)
        if type(value) in _LIST_ITERATORS:
            return self._iterator(value)
        if type(value) is ArrayContent:
            return ("copy", value.array.copy("K")) if self.large is None else ("content", *self._large(value.array)[1:])
        if self.large is None or not is_large(value):
            return None
        is_shared = type(value) is not bytes and any(one.is_shared(value) for one in self._memory)
        return None if is_shared else self._large(value)

    def _leaves_out(self, value: object) -> bool:
        """Return whether a scratch object is replaced by a `LeftOut`."""
        if self.left_out is None or (id(value) not in self.left_out and can_be_pickled(value, pack)):
            return False
        self.left_out[id(value)] = value
        return True

    def _is_known(self, value: object) -> bool:
        return value is self._task or id(value) in self.paths

    def _plain(self, value: Any) -> Any:
        """Pickle a container of atoms with plain pickle, which avoids a call of `persistent_id` for each item."""
        if id(value) in self._containers:
            return ("plain", id(value))
        self._containers[id(value)] = value
        return ("plain", id(value), pickle.dumps(value, protocol=5))

    def _records(self, value: list[Any]) -> Any:
        """Return a persistent id with the plain records of a list pickled in bulk, or None if it has no run of them.

        Other items may refer back to the list, so the unpickler creates the list first and fills it later.
        """
        assert self.copies is not None
        if id(value) in self._lists:
            return ("records", id(value)) if self._lists[id(value)][1] else None
        pieces = in_pieces(value, is_copy=id(value) in self.copies)
        self._lists[id(value)] = value, bool(pieces)
        self.types.update(piece[0] for piece in pieces if type(piece) is tuple and isinstance(piece[0], type))
        return ("records", id(value), *pieces) if pieces else None

    def _set(self, value: Any) -> Any:
        """Return a persistent id for a set that preserves its iteration order.

        The elements may refer back to the set, so the unpickler creates the set first and fills it later.
        """
        if id(value) in self._containers:
            return ("set", id(value), type(value))
        self._containers[id(value)] = value
        return ("set", id(value), type(value), list(value), layout_of(value))

    def _iterator(self, value: Any) -> Any:
        """Return a persistent id for an iterator over a list that is restored in place, or None for another list.

        The list is filled only after unpickling. Until then the position may be out of range, so it is set later.
        """
        make, (values,), *index = value.__reduce__()
        return ("iterator", id(value), make, values, *index) if index and id(values) in self.paths else None

    def _large(self, value: Any) -> Any:
        assert self.large is not None
        index = self._indices.setdefault(id(value), len(self.large))
        if index == len(self.large):
            self.large.append(value)
        if isinstance(value, bytes):
            return ("bytes", index)
        if isinstance(value, DeviceMemory):
            return ("array", index, np.dtype(np.uint8), (value.nbytes,), "C")
        return ("array", index, value.dtype, value.shape, "C" if value.flags.c_contiguous else "F")

    def reduce(self, value: Any) -> Any:
        """Reduce `value`, or return ``NotImplemented`` to leave it to pickle's default handling."""
        cls, is_state = type(value), self._is_state
        if is_state and cls in AS_NUMBER:
            return reduce_number(value)
        if cls is np.ndarray:
            return self._reduce_array(value, is_state)
        if issubclass(cls, types.ModuleType) and (name := _name_to_import(value)):
            return importlib.import_module, (name,)
        reduce = adapter_of(cls).reduce
        if reduce is not None and (made := reduce_constant(value) or reduce(value, is_state)):
            self.adapted.setdefault(id(getattr(made[0], "__code__", None)), value)
            return made
        if self.left_out is not None and _is_scratch(value) and self._leaves_out(value):
            return LeftOut, ("",)
        if cls not in self.types:
            self.types.add(cls)
            if is_copied_as_another_class(value):
                raise pickle.PicklingError(f"a copy of this {cls.__name__} would have a different class")
        if _is_special(cls):
            return self._reduce_special(value, is_state)
        if made := reduce_constant(value) or self._reduce_object(value):
            return made
        is_asked = takes_part_in_saving(cls) and cls not in self.dispatch_table
        if not (is_asked or reduce or self._is_deep or is_kept_whole(value)):
            self.ordinary.add(cls)
        return reduce_without_draws(value, 5) if is_asked else NotImplemented

    def _reduce_array(self, array: NDArray[Any], is_state: bool) -> Any:
        for memory in self._memory:
            if shared := memory.reduce(array, is_state):
                return shared
        view = None if array.base is None else reduce_view(array, self.paths)
        if view or not array.dtype.hasobject:
            return view or reduce_array(array)
        return reduce_records(array) if array.dtype.names else NotImplemented

    def _reduce_object(self, value: object) -> tuple[Any, ...] | None:
        whole = reduce_whole(value, self._is_known) or (reduce_plain(value) if self._is_deep else None)
        return whole and self._defer_content(whole, value)

    def _reduce_special(self, value: Any, is_state: bool) -> Any:
        """Reduce an object for which `_is_special` holds: mainly Python's own types, tensors and array subclasses."""
        if type(value) in weakref.ProxyTypes:  # tested first, because a proxy passes `isinstance` for its target
            return self._reduce_proxy(value)
        if type(value) is types.FunctionType and value in REPLACEMENTS:
            return pkgutil.resolve_name, (REPLACEMENTS[value],)
        if ours := reduce_ours(value):
            return ours
        if isinstance(value, type | types.FunctionType) and is_at_module_level(value):
            return value.__qualname__  # by name: cloudpickle would duplicate a class of the user's script
        if isinstance(value, type) and issubclass(value, ctypes.Array):
            return operator.mul, (value._type_, value._length_)
        if made := reduce_constant(value):
            return made
        if isinstance(value, type):
            return _with_full_name(value, cloudpickle.Pickler.reducer_override(self, value))
        if wrapper := reduce_wrapper(value):
            return wrapper
        if type(value).__module__ == "itertools":
            return reduced(value)
        for memory in self._memory:
            if shared := memory.reduce(value, is_state):
                return shared
        if isinstance(value, types.CodeType):
            return reduce_code(value, _code_of, _outline(value))
        if view := reduce_dict_view(value) or reduce_memoryview(value):
            return view
        if isinstance(value, weakref.ref):
            self._add_weak(weakref.ref.__call__(value))  # calling a `WeakMethod` would create a new bound method
            return _reduce_weak_reference(value)
        if isinstance(value, types.GeneratorType):
            return reduce_generator(value)
        if (is_state or self.left_out is not None) and (file := reduce_output(value)):
            return file
        if file := reduce_file(value) or reduce_reader(value):
            return file
        if isinstance(value, futures.Future):
            error = value.exception()
            return _done, (None if error else value.result(), error)
        if whole := self._reduce_object(value):
            return whole
        if isinstance(value, BaseException) and type(value).__setstate__ is BaseException.__setstate__:
            return _reduce_exception(value)
        if isinstance(value, types.FunctionType):
            self._refuse_late_binding(value)
            return self._reduce_function(value)
        if isinstance(value, types.CellType):
            content = None if value == types.CellType() else (value.cell_contents,)
            return types.CellType, (), content, None, None, _fill_cell
        if isinstance(value, np.ndarray) and (made := _reduce_subclass(value)):
            return made
        return cloudpickle.Pickler.reducer_override(self, value)


def _name_to_import(module: types.ModuleType) -> str | None:
    """Return the name by which to import an instance of a module subclass, such as a lazy module, or else None.

    A copy of such a module would lack most of its attributes.
    """
    name = vars(module).get("__name__")
    return name if type(module) is not types.ModuleType and type(sys.modules.get(name or "")) is type(module) else None


def _is_scratch(value: object) -> bool:
    """Return whether the program has declared `value` as scratch.

    The handles that taskgraph's own adapters declare have the same kind, but no `reduce`, and do not count.
    """
    adapter = adapter_of(type(value))
    return id(value) in SCRATCH_OBJECTS or (adapter.kind is SCRATCH and adapter.reduce is not None)


_SPECIAL: Any = type, weakref.ref, *weakref.ProxyTypes, futures.Future, BaseException, np.ndarray, io.IOBase, CSV_READER
_SPECIAL += (AllocationOf,)


@PerType
def _is_special(cls: type) -> bool:
    kind = adapter_of(cls).kind
    is_of_python = cls.__module__ in ("builtins", "itertools", "_csv") or cls.__name__ == "cython_function_or_method"
    return is_of_python or issubclass(cls, _SPECIAL) or (kind is not None and kind.is_tensor)


def is_copied_as_another_class(value: Any) -> bool:
    """Return whether `value` has a class that a library created dynamically, and would unpickle as another class."""
    cls = type(value)
    if not isinstance(cls.__reduce__, types.FunctionType) or is_of_program(cls.__module__) or is_at_module_level(cls):
        return False
    copy = reduced(value)
    return isinstance(copy, tuple) and type(copy[0](*copy[1])) is not cls


def _with_full_name(cls: type, made: Any) -> Any:
    """Add the `__qualname__` of `cls`, which cloudpickle omits, to the reduction `made`."""
    if isinstance(made, tuple) and len(made) > 2:
        made[2][0]["__qualname__"] = cls.__qualname__
    return made


def _reduce_subclass(array: Any) -> Any:
    """Reduce an instance of an array subclass. Return None if the subclass defines its own ``__reduce__``.

    NumPy's reduction would lose the instance's attributes, and whether a masked array has a mask at all.
    """
    as_numpy: tuple[object, ...] = np.ndarray.__reduce__, np.ma.MaskedArray.__reduce__
    if type(array).__reduce__ not in as_numpy:
        return None
    plain = np.array(array, subok=False) if base_of(array) is None else array.view(np.ndarray)
    return _of_subclass, (type(array), plain, array_attributes(array))


def _of_subclass(cls: type[Any], plain: NDArray[Any], attributes: Mapping[str, object]) -> NDArray[Any]:
    array: NDArray[Any] = plain.view(cls)
    if plain.dtype.hasobject and plain.base is None:  # the objects of a view would have other paths
        array = np.ndarray.__new__(cls, plain.shape, plain.dtype, order="F" if plain.flags.fnc else "C")
        np.asarray(array)[...] = plain
    for name, value in attributes.items():
        object.__setattr__(array, name, value)
    return array


def _fill_cell(cell: types.CellType, content: tuple[object]) -> None:
    (cell.cell_contents,) = content


def _reduce_exception(error: BaseException) -> tuple[Any, ...]:
    """Reduce an exception together with its cause and context. The traceback cannot be saved."""
    make, arguments, state = (*reduced(error), None)[:3]
    if _has_own_arguments(type(error)):
        make, arguments = _exception, (type(error), error.args)
    # Setting `__cause__` also sets `__suppress_context__`, so the latter must come after it.
    names = ["__cause__", "__context__", "__suppress_context__"]
    if isinstance(error, AttributeError | NameError):
        names.append("name")
    return make, arguments, (state or {}) | {name: getattr(error, name) for name in names}


def _has_own_arguments(cls: type[BaseException]) -> bool:
    """Return whether the constructor's parameters may differ from `args`, with which pickle would call it."""
    return isinstance(cls.__init__, types.FunctionType) and cls.__reduce__ is BaseException.__reduce__


def _exception(cls: type[BaseException], arguments: tuple[object, ...]) -> BaseException:
    """Make an exception without a call of its `__init__`, whose parameters may differ from `args`."""
    return cls.__new__(cls, *arguments)


def _reduce_weak_reference(value: Any) -> tuple[Any, ...]:
    """Reduce a weak reference. Its target is pickled too, and is freed after loading unless something else holds it."""
    target = value()
    if target is None:
        return _dead_reference, (type(value),)
    key = (value.key,) if isinstance(value, weakref.KeyedRef) else ()
    callback = None if isinstance(value, weakref.WeakMethod) else value.__callback__
    return type(value), (target, callback, *key)


def _dead_reference(cls: type[weakref.ref[Any]] = weakref.ref) -> weakref.ref[Any]:
    target = _Ended()
    made = cls(target.end) if issubclass(cls, weakref.WeakMethod) else weakref.ref.__new__(cls, target)
    hash(made)  # a set may have it, and a dead one has no hash unless it had one before
    return made


def _dead_proxy() -> Any:
    return weakref.proxy(_Ended())


class _Ended:
    def end(self) -> None:
        pass


def _outline(code: types.CodeType) -> list[object]:
    """Return the arguments of `types.CodeType`, with such a list in place of each code object among the constants.

    Unlike `marshal`, this leaves the constants to the pickler, which preserves the order of a set.
    """
    constants = tuple(_outline(one) if isinstance(one, types.CodeType) else one for one in code.co_consts)
    return [constants if name == "consts" else getattr(code, f"co_{name}") for name in _OF_CODE]


def _code_of(outline: list[Any]) -> types.CodeType:
    given = dict(zip(_OF_CODE, outline, strict=True))
    given["consts"] = tuple(_code_of(one) if type(one) is list else one for one in given["consts"])
    return types.CodeType(*given.values())


def _code(file: str, make: Callable[..., types.CodeType], arguments: Sequence[object]) -> types.CodeType:
    """Load the code that earlier releases have stored. cloudpickle omits its file name."""
    return make(*arguments).replace(co_filename=file)


def _done(result: object, error: BaseException | None) -> futures.Future[object]:
    """Return a future that has this result, or raises this error."""
    future: futures.Future[object] = futures.Future()
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)
    return future


@PerType
def may_fail_to_load(cls: type) -> bool:
    """Return whether a class of the program customizes unpickling, and so deserves a trial load.

    Classes with `__del__` are excluded: the finalizer of the trial copy might release a resource of the original.
    """
    return takes_part_in_loading(cls) and is_of_program(cls.__module__) and not hasattr(cls, "__del__")


def takes_part_in_loading(cls: type) -> bool:
    """Return whether unpickling an instance of `cls` calls any of its methods that are written in Python."""
    names = [
        "__new__", "__reduce__", "__reduce_ex__", "__getnewargs__", "__getnewargs_ex__", "__setstate__", "__setitem__",
        "__hash__", "__getattr__", "append", "extend",
    ]  # fmt: skip
    if issubclass(cls, dict | set | collections.deque):  # their constructors are called without arguments
        names.append("__init__")
    return any(isinstance(getattr(cls, name, None), types.FunctionType) for name in names)


def kept_alive(state: object, paths: Mapping[int, str], task: object, is_deep: bool) -> set[int]:
    """Return the ids of the objects that `state` reaches through strong references."""
    pickler = _StrongReferences(io.BytesIO(), paths, task, [], is_deep=is_deep)
    pickler.dump(state)
    return pickler.found


class _StrongReferences(StatePickler):
    def __init__(self, *arguments: Any, is_deep: bool) -> None:
        super().__init__(*arguments, is_state=True, is_deep=is_deep)
        self.found: set[int] = set()

    def persistent_id(self, value: Any) -> Any:
        self.found.add(id(value))
        return super().persistent_id(value)

    def reducer_override(self, value: Any) -> Any:
        is_weak = isinstance(value, weakref.ref) or type(value) in weakref.ProxyTypes
        return (_dead_reference, ()) if is_weak else super().reducer_override(value)


class StateUnpickler(Unpickler):
    """Loads what `StatePickler` has pickled.

    Parameters
    ----------
    state
        The pickle and its large values.
    known
        The objects that the pickle refers to, by path.
    task
        The task that `comm` belongs to.
    copies
        Whether to copy the large arrays. With False, the large values must be arrays, and the result has read-only
        views of them.
    find
        Returns the object for a path that is not in `known`. With None, such a path is an error.

    Attributes
    ----------
    owners, translation
        Those of this process, if the pickle may begin with its own, and how the two are related.
    iterators
        Iterators over lists that are restored in place, each with its position. The caller sets the positions after it
        has filled the lists, by ``__setstate__``. The same call registers each `finalizers.Pending` among them.
    """

    def __init__(
        self,
        state: Packed | tuple[bytes, Sequence[Any]],
        known: Mapping[str, object] | None = None,
        task: object = None,
        *,
        copies: bool = True,
        find: Callable[[str], object] | None = None,
    ) -> None:
        pickled = state[0]
        self._large: Sequence[Any] = state[1]
        self._stream, self._size = io.BytesIO(pickled), len(pickled)
        super().__init__(self._stream)
        self._known, self._task, self._copies = known or {}, task, copies
        self._find = find
        self.owners: Owners | None = None
        self.translation: Translation | None = None
        self._made: dict[int, object] = {}
        self.iterators: list[tuple[Any, int]] = []

    def load(self) -> Any:
        """Return what was pickled."""
        # Python 3.12 deprecates the pickling of `itertools` objects (see `reduced`), so that warning is ignored.
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning), _deep_recursion():
            value, later = super().load(), []
            while self._stream.tell() < self._size:
                later += super().load()
        for one, content in later:
            if one is None:
                self.iterators.append((finalizers.Pending(content[0]), content[1]))
            else:
                mark_as_scratch(one) if content is None else fill_whole(one, content)
        return value

    def find_class(self, module: str, name: str) -> Any:
        """Return a class or a function. An iterator of `itertools` is prepared for the pickle of an older Python."""
        if module == "itertools" and is_from_other_python():
            accept_old_pickles(name)
        return super().find_class(module, name)

    def persistent_load(self, name: Any) -> object:
        """Return the object that `StatePickler.persistent_id` has described."""
        match name:
            case ("task",):
                return self._task
            case ("find",):
                translation = self.translation
                return (
                    (lambda name: translation.view if name == "view" else find_ours(name)) if translation else find_ours
                )
            case ("owners", pickled):
                self.translation = self.owners and Translation(Owners(pickled), self.owners, self._known.get)
                return ...
            case str(path) | ("at", path):
                if self.translation is not None:
                    refuse_unlike(self.translation.overlapping & {path})
                if self.translation and path in self.translation.known:
                    return self.translation.known[path]
                if path in self._known:
                    return self._known[path]
                if self._find is None:
                    raise Unkeepable(path, "in the saved state, but not in the program")
                return self._find(path)
            case ("text", path, encoded):  # reuse the constant, which a program may compare with `is`
                text, constant = encoded.decode(errors="surrogatepass"), self._known.get(path)
                return constant if constant == text else text
            case ("iterator", number, make, values, index):
                if number not in self._made:
                    self._made[number] = make(values)
                    self.iterators.append((self._made[number], index))
                return self._made[number]
            case ("plain", number, *pickled):
                if pickled:
                    self._made[number] = pickle.loads(*pickled)
                return self._made[number]
            case ("records", number, *pieces):
                records: Any = self._made.setdefault(number, [])
                records += joined(pieces)
                return records
            case ("spliced", *parts):
                return [item for part in parts for item in items_of(part, self.persistent_load)]
            case ("set", number, cls, *content):
                made: Any = self._made.setdefault(number, cls())
                if content:
                    fill_set(made, *content)
                return made
            case ("nan", number):  # NaN is unequal to itself, so containers find it only by identity
                return self._made.setdefault(number, float("nan"))
            case ("copy", array):
                return array
            case ("content", index, *_) if isinstance(self._large[index], DeviceMemory):
                return self._large[index]
            case ("content", index, dtype, shape, order):
                return np.ndarray(shape, dtype, self._large[index], order=order)
            case (_, index, *form):
                if index not in self._made:
                    value = self._large[index]
                    self._made[index] = self._array(value, *form) if form else bytes(value)
                return self._made[index]
        raise pickle.UnpicklingError(name)

    def _array(self, memory: Any, dtype: Any, shape: tuple[int, ...], order: Any) -> NDArray[Any]:
        """Return an array that owns a copy of this memory, so that it can be resized."""
        if self._copies:
            return np.ndarray(shape, dtype, memory, order=order).copy(order="K")
        view: NDArray[Any] = memory.view()
        view.flags.writeable = False
        return view

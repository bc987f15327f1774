"""Let a program define how to save state that taskgraph cannot see, such as the memory of compiled libraries.

`register` covers the instances of a class, `register_global` covers state that no variable refers to, and `scratch`
declares that an object need not be saved. Error messages suggest such calls with ``lambda: ...`` in place of the
functions. A *placeholder* is such a lambda that the user has pasted without filling it in.
"""

from __future__ import annotations

import importlib
import inspect
import re
import sys
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Protocol, Self, TypeVar

import numpy as np

from taskgraph.core.system.once import shared_logger
from taskgraph.core.system.origin import imported
from taskgraph.data_classes import dataclass
from taskgraph.errors import UsageError
from taskgraph.state.finding.digest import fingerprint
from taskgraph.state.objects.kinds import SCRATCH
from taskgraph.state.registry.adapter import (
    Adapter,
    adapt,
    full_name,
    give,
    give_protector,
    given,
    given_names,
    is_for_steps,
    is_loading,
    libraries,
    load_adapters,
    mark_as_scratch,
)
from taskgraph.state.registry.attributes import ATOMS
from taskgraph.state.registry.directories import InDirectory, InSharedDirectory
from taskgraph.state.registry.gaps import Gap, note_gap
from taskgraph.state.registry.kind import Kind, Reduced
from taskgraph.state.registry.words import words
from taskgraph.state.saving.pickling import CannotCopy, dumps, loads

T = TypeVar("T")

_GLOBAL = "the state "

_placeholders: list[Gap] = []

log = shared_logger(__name__)


class Marker(Protocol):
    """Marks the steps of one library call. A ``protect=`` function gets it from ``steps(n)``, where `n` may be None.

    It is both an iterator over step numbers and a context manager around the call. The first `next` restores the state
    and returns the step to start from; the iterator is empty if the call had already finished. All ranks must call each
    further `next` between two steps, and it may take a snapshot. Leaving the context ends the last step.
    Keyword arguments, as in ``steps(n, callbacks=callbacks)``, add state that no variable references. ``steps(n,
    "epoch")`` sets the name that messages use for a step if the call is nested in a loop of the program.

    Examples
    --------
    >>> def protect(solver, steps):  # doctest: +SKIP
    ...     def solve(n):
    ...         with steps(n) as marker:
    ...             for _ in marker:
    ...                 solver.advance()
    ...
    ...     solver.solve = solve
    """

    def __enter__(self) -> Self: ...
    def __exit__(self, kind: type[BaseException] | None, /, *details: object) -> None: ...
    def __iter__(self) -> Self: ...
    def __next__(self) -> int: ...
    def carry_over(self, step: int, then: Any, now: Any, accumulation: int | None = None) -> int | None:
        """Return the step at which an epoch continues, if the first `next` has resumed on another number of ranks.

        `step` is the saved step. `then` and `now` are the epoch's old and new `taskgraph.adapters.loaders.Batching`,
        and `then` is None if it is not known. `accumulation` is the number of batches in a step, if the library
        accumulates gradients within its steps. The new position is reported to the user. The result is None if the
        number of ranks has not changed.
        """


def register(
    cls: type[T] | str,
    *,
    save: Callable[[T], Any] | None = None,
    restore: Callable[[T, Any], object] | None = None,
    make: Callable[..., T] | None = None,
    scratch: bool = False,
    write: Callable[[T, Path], object] | None = None,
    read: Callable[[T, Path], object] | None = None,
    collective: bool = False,
    covers: str | Iterable[str] = (),
    protect: Callable[[T, Callable[..., Marker]], object] | None = None,
    steps_only: bool = False,
) -> None:
    """Define how instances of a class and its subclasses are saved and restored.

    taskgraph then saves them only in this way. Call this before the job starts.

    Parameters
    ----------
    cls
        The class, or its full name, as in ``"package.module.Solver"``. Passing a name imports nothing.
    save
        ``save(obj)`` returns the object's mutable state as any picklable value. It need not make a copy.
    restore
        ``restore(obj, state)`` loads such a state into an object created by the code before the loop.
    make
        ``make(state)`` returns a new object, and is required for objects that the loop itself creates. Without
        `restore`, every object is replaced by a new one. With `scratch`, it is called without arguments.
    scratch
        If True, the result does not depend on the objects' contents, so they are not restored.
    write, read
        An alternative to `save` and `restore` for libraries with their own checkpoint files. ``write(obj, directory)``
        writes files into an empty in-memory directory, and ``read(obj, directory)`` reads them back. The directory is a
        `Path` that exists only during the call.
    collective
        If True, all ranks call `write` and `read` together. The ranks of a host share the directory, and `read` sees
        the files of all hosts. Only for `taskgraph.steps`.
    covers
        Names of packages. Objects from these packages that are reachable from a registered object are considered part
        of its saved state, and are not handled separately. Only for `taskgraph.steps`.
    protect
        ``protect(obj, steps)`` is called by `taskgraph.protect` to make the library mark its steps. See `Marker`.
    steps_only
        If True, `taskgraph.run` ignores this registration, because the objects are bound to the process that created
        them.

    Raises
    ------
    UsageError
        `cls` is no such class, the other arguments do not fit together, or `make` is the placeholder ``lambda: ...``.

    Examples
    --------
    >>> tg.register(Solver, save=Solver.get_state, restore=Solver.set_state)  # doctest: +SKIP
    """
    name = _name_of(cls)
    call = f"tg.register({name})"
    _check(call, "protect(obj, steps)", protect, 2)
    packages = (covers,) if isinstance(covers, str) else tuple(covers)
    if write or read or collective:
        if save or restore or make or scratch:
            raise UsageError(f"{call}: write= and read= cannot be combined with save=, restore=, make= or scratch=")
        _check(call, "write(obj, directory)", write, 2, is_needed=True)
        _check(call, "read(obj, directory)", read, 2, is_needed=True)
        give(cls, _in_directory(name, write, read, collective)._replace(covers=packages), steps_only=steps_only)
    elif protect is None or save or restore or make or scratch or packages:
        give(cls, _by_state(cls, name, save, restore, make, scratch)._replace(covers=packages), steps_only=steps_only)
    if protect is not None:
        give_protector(cls, protect)


def _in_directory(name: str, write: Any, read: Any, is_collective: bool) -> Adapter:
    def refuse_new(value: object, is_state: bool) -> None:
        if is_state:
            raise CannotCopy(
                f"this {name} was created {words().in_the_loop}, so read= has no object to restore: create it "
                f"{words().before_the_loop}"
            )

    kind = InSharedDirectory if is_collective else InDirectory
    calls = partial(_call, "write", name, write), partial(_call, "read", name, read)
    return Adapter(kind(*calls), reduce=refuse_new, named_state=lambda value: {}, is_given=True)


def _by_state(cls: type | str, name: str, save: Any, restore: Any, make: Any, scratch: bool) -> Adapter:
    call = f"tg.register({name})"
    if scratch and (save or restore):
        raise UsageError(f"{call}: scratch=True saves nothing: remove it, or remove save= and restore=")
    if not scratch and (save is None or (restore is None and make is None)):
        raise UsageError(f"{call} needs save= and restore=, or save= and make=, or write= and read=, or scratch=True")
    _check(call, "save(obj)", save, 1)
    _check(call, "restore(obj, state)", restore, 2)
    _check(call, "make()" if scratch else "make(state)", make, 0 if scratch else 1)
    reduce = _Reduce(cls, name, save, make, is_loading())
    if save is None:
        return Adapter(SCRATCH, reduce=reduce, is_given=True)
    kind = None if restore is None else _Registered(name, save, restore)
    return Adapter(kind, reduce=reduce, named_state=partial(_named_state, save), is_given=True)


def register_global(name: str, *, save: Callable[[], Any], restore: Callable[[Any], object]) -> None:
    """Define how to save and restore state that no variable references, such as a compiled library's random state.

    Each task has its own copy, which starts from the script's state at the call of `taskgraph.run`.

    Parameters
    ----------
    name
        Identifies the state in checkpoints and messages. Registering the same name again replaces the functions. If it
        is the name of one of the program's shared objects, such as ``"solver.so"``, the functions are responsible for
        all of its static variables.
    save
        ``save()`` returns the state as any picklable value.
    restore
        ``restore(state)`` sets it.

    Raises
    ------
    UsageError
        The name is not a string, or a function has the wrong signature.

    Examples
    --------
    >>> import random
    >>> import taskgraph as tg
    >>> rng = random.Random(0)  # stands in for the generator of a compiled library
    >>> tg.register_global("solver.rng", save=rng.getstate, restore=rng.setstate)
    """
    call = f"tg.register_global({name!r})"
    if not isinstance(name, str) or not name:
        raise UsageError(f"{call}: the name must be a string, such as 'cv2.rng'. For a class use tg.register")
    _check(call, "save()", save, 0, is_needed=True)
    _check(call, "restore(state)", restore, 1, is_needed=True)
    known = libraries.globals.setdefault(_GLOBAL + name, Global(name))
    known.save, known.restore = save, restore
    for listener in libraries.on_global:
        listener()


def is_registered(name: str) -> bool:
    """Return whether `register_global` was called with a name."""
    return _GLOBAL + name in libraries.globals


def scratch(obj: T) -> T:
    """Declare that the result does not depend on an object's contents, and return the object.

    The object is neither saved nor rejected. After a failure, it has the value that the code before the loop gives it,
    or the `init` of a graph's task. A module-level scratch object is shared by all tasks of a process. In a graph, this
    also spares a large constant the hash at each snapshot.

    Raises
    ------
    UsageError
        The object is a number, a string or a class, which cannot be distinguished from equal values elsewhere.

    Examples
    --------
    >>> timers = tg.scratch({})  # doctest: +SKIP
    """
    if isinstance(obj, type):
        raise UsageError(
            f"tg.scratch({obj.__name__}) takes an instance, not a class: write tg.register({obj.__name__}, "
            "scratch=True)"
        )
    if isinstance(obj, (*ATOMS, tuple, frozenset)):
        raise UsageError(
            f"tg.scratch({obj!r:.60}): a {type(obj).__name__} is immutable, and is always saved with its variable: put "
            "it into a dictionary, and pass that to tg.scratch"
        )
    mark_as_scratch(obj)
    return obj


def check_registrations() -> None:
    """Raise `UsageError` if a class registered by name is missing from its imported module. Report placeholders."""
    for name in given_names():
        _name_of(name)
    while _placeholders:
        if is_for_steps():
            note_gap(_placeholders.pop(0))
        else:
            log.warning("%s", _placeholders.pop(0))


def _name_of(cls: object) -> str:
    """Return the name of `cls`, the first argument of `register`. Raise `UsageError` if it cannot be registered."""
    if isinstance(cls, str):
        if not re.fullmatch(r"\w+(\.[\w<>]+)+", cls):
            raise UsageError(
                f"tg.register({cls!r}): pass the class, or its name with its module, as in 'package.Class'"
            )
        module = cls.rpartition(".")[0]
        if isinstance(found := imported(cls), type):
            _name_of(found)
        elif module in sys.modules and module != "__main__" and not _exists(cls):
            raise UsageError(f"tg.register({cls!r}): {module} has no such class: correct the name")
        return cls
    if not isinstance(cls, type):
        raise UsageError(
            f"tg.register({cls!r:.60}) takes a class or its name, not an instance: pass {type(cls).__name__}"
        )
    if cls in (object, list, tuple, dict, set, frozenset, np.ndarray) or issubclass(cls, ATOMS):
        raise UsageError(
            f"tg.register({cls.__name__}): taskgraph already saves objects of this class. To exclude a single object, "
            "use tg.scratch"
        )
    return cls.__name__


def _exists(name: str) -> bool:
    """Return whether any class has the full name `name`. Some compiled classes are not attributes of their module."""
    todo: list[type] = [object]
    while todo:
        if full_name(cls := todo.pop()) == name:
            return True
        subclasses: list[type] = type.__subclasses__(cls)
        todo += (one for one in subclasses if one.__base__ is cls)
    return False


def _check(call: str, form: str, function: Any, num_arguments: int, *, is_needed: bool = False) -> None:
    """Raise `UsageError` unless `function` can be called as `form` shows, such as ``"save(obj)"``."""
    if function is None and not is_needed:
        return
    keyword = form.partition("(")[0]
    if not callable(function):
        raise UsageError(f"{call}: {keyword}={function!r:.60} is not a function: pass one that can be called as {form}")
    if _is_placeholder(function):
        _refuse_placeholder(call, keyword)
    try:
        inspect.signature(function).bind(*[None] * num_arguments)
    except TypeError as error:
        raise UsageError(
            f"{call}: {keyword}= is called as {form}, but does not accept these arguments: {error}"
        ) from None
    except ValueError:  # a compiled function need not have a signature
        pass


def _is_placeholder(function: object) -> bool:
    """Return whether `function` is still the ``lambda: ...`` that an error message has suggested."""
    code, blank = getattr(function, "__code__", None), (lambda: ...).__code__
    return code is not None and code.co_code == blank.co_code and code.co_consts == blank.co_consts


def _refuse_placeholder(call: str, keyword: str) -> None:
    """Reject a placeholder for ``make=``, and note most others as gaps.

    Otherwise the object would seem to be protected until the first failure showed that it is not.
    """
    why = "still the placeholder `...`"
    if keyword == "make":
        raise UsageError(f"{call}: make= is {why}: replace it with the code that returns a new object")
    if keyword != "protect":
        remedy = "Replace it with code. If the result does not depend on the object, use scratch=True"
        _placeholders.append(Gap(f"{keyword}= of {call}", why, remedy))


def _call(keyword: str, name: str, function: Callable[..., T], *arguments: object) -> T:
    try:
        return function(*arguments)
    except Exception as error:
        raise UsageError(f"{keyword}= of {name} raised {type(error).__name__}: {error}") from error


class _Registered(Kind):
    """The kind of an object that was registered with `save` and `restore`.

    `content` pickles the state to get an independent copy, because `save` may return the object's own memory.
    """

    levels = 1
    has_hidden_state = is_given = True
    order = 3  # filled late: its state may refer to other objects, and `restore` may copy them

    def __init__(self, name: str, save: Callable[[Any], Any], restore: Callable[[Any, Any], object]) -> None:
        self._name, self._save, self._restore = name, save, restore

    def borrow(self, value: Any) -> Any:
        return (_call("save", self._name, self._save, value),)

    def content(self, value: Any) -> Any:
        state = self.borrow(value)
        try:
            return dumps(state)
        except Exception as error:
            raise UsageError(f"save= of {self._name} returned a value that cannot be pickled: {error}") from error

    def fill(self, value: Any, content: Any) -> None:
        _call("restore", self._name, self._restore, value, *(loads(content) if type(content) is bytes else content))

    def hidden(self, value: Any) -> object:
        return fingerprint({"": self.borrow(value)[0]}, ())

    def detached(self, content: Any) -> object:
        return SavedObject(*(loads(content) if type(content) is bytes else content))

    def numbers(self, value: Any) -> Any:
        state = self.borrow(value)[0]
        (only,) = state.values() if isinstance(state, dict) and len(state) == 1 else (state,)
        return only if isinstance(only, np.ndarray) else None

    def set_numbers(self, value: Any, numbers: Any) -> None:
        state, numbers = self.borrow(value)[0], numbers.reshape(self.numbers(value).shape)
        self.fill(value, (dict.fromkeys(state, numbers) if isinstance(state, dict) else numbers,))


@dataclass
class SavedObject:
    """A stand-in for a registered object, which holds the state that the object has saved."""

    state: Any


adapt(lambda cls: cls is SavedObject, Adapter(_Registered("", lambda one: one.state, setattr), is_given=True))  # type: ignore[arg-type]


class Global:
    """A state registered with `register_global`: its two functions, and the kind that calls them."""

    save: Callable[[], Any]
    restore: Callable[[Any], object]

    def __init__(self, name: str) -> None:
        self.name = name
        self.kind = _Registered(name, lambda one: one.save(), lambda one, state: one.restore(state))


def _named_state(save: Callable[[Any], Any], value: object) -> Mapping[str, object]:
    state = save(value)
    return state if isinstance(state, dict) and all(type(key) is str for key in state) else {"state": state}


@dataclass(frozen=True)
class _Reduce:
    """The reducer for a registered class, which pickles the instances that the loop itself has created."""

    cls: type | str
    name: str
    save: Callable[[Any], Any] | None
    make: Callable[..., Any] | None
    # True if a package's adapter, and not the user, has registered the class. An instance may then use its own pickling
    # methods if there is no `make`.
    is_of_package: bool = False

    def __call__(self, value: object, is_state: bool) -> Reduced | None:
        if self.make is not None:
            return _make, (self.cls, *([] if self.save is None else [_call("save", self.name, self.save, value)]))
        has_pickle = hasattr(value, "__setstate__") or type(value).__reduce__ is not object.__reduce__
        if self.save is not None and is_state and not (self.is_of_package and has_pickle):
            raise CannotCopy(
                f"this {type(value).__name__} was created {words().in_the_loop}, so restore= has no object to "
                f"restore: add make= to tg.register({self.name}, ...), a function that builds a new object from a "
                "state. If save= returned this object, return arrays or bytes instead"
            )
        return None


def _make(cls: type | str, *state: object) -> object:
    if isinstance(cls, str) and given(cls) is None:
        importlib.import_module(cls.partition(".")[0])  # importing the package may register the class
    load_adapters()
    reduce = (given(cls) or Adapter()).reduce
    if not isinstance(reduce, _Reduce) or reduce.make is None:
        name = cls if isinstance(cls, str) else cls.__name__
        raise UsageError(
            f"the saved state has a {name} that was created {words().in_the_loop}: call tg.register({name}, make=...)"
        )
    return _call("make", reduce.name, reduce.make, *state)

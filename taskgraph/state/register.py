"""How a program teaches taskgraph what it cannot see: `register`, `register_global` and `scratch`."""

from __future__ import annotations

import importlib
import inspect
import re
import sys
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Protocol, Self, TypeVar

import numpy as np

from taskgraph.errors import UsageError
from taskgraph.state.adapter import (
    Adapter,
    adapt,
    full_name,
    give,
    give_protector,
    given,
    given_names,
    is_loading,
    libraries,
    load_adapters,
    mark_as_scratch,
)
from taskgraph.state.attributes import ATOMS
from taskgraph.state.digest import fingerprint
from taskgraph.state.directories import InDirectory, InSharedDirectory
from taskgraph.state.kind import Kind, Reduced
from taskgraph.state.kinds import SCRATCH
from taskgraph.state.origin import imported
from taskgraph.state.pickling import CannotCopy, dumps, loads

T = TypeVar("T")

_GLOBAL = "the state "


class Marker(Protocol):
    """One call of a library that makes steps. ``steps(n)`` of ``protect=`` returns it, for `n` steps or for None.

    It is an iterator over the numbers of the steps, and a context around the call. The first `next` restores the
    state, and returns the step to begin with; the iterator is empty if the call had ended. Each further `next` belongs
    between two steps, on all ranks, and may take a snapshot. The end of the context ends the last step.
    ``steps(n, callbacks=callbacks)`` adds state that no variable leads to, under any names. With
    ``steps(n, "epoch")``, messages call a step so if the call lies within a loop of the program.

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
    def carry_over(self, step: int, then: Any, now: Any) -> int | None:
        """Return the step at which an epoch goes on, if the first `next` has resumed on another number of ranks.

        `then` and `now` are its `taskgraph.adapters.loaders.Batching`; the first is None if it is not known. The user
        is told. The result is None if the job has as many ranks as before.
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
    """Say how the objects of a class, and of its subclasses, are saved and restored.

    taskgraph then does not look into them, and does not refuse them. Call this before the job starts.

    Parameters
    ----------
    cls
        The class, or its full name, as in ``"package.module.Solver"``. Nothing is imported for a name.
    save
        ``save(obj)`` returns all that may change in the object, as anything that can be pickled. It need not copy.
    restore
        ``restore(obj, state)`` gives such a state to an object that the code before the loop has made.
    make
        ``make(state)`` returns a new object. It is needed for objects that the loop itself makes. Without `restore`,
        each object is replaced by a new one. With `scratch` it is called without an argument.
    scratch
        The result does not depend on what the objects contain, so they are not restored.
    write, read
        In place of `save` and `restore`, for a library that has checkpoint files of its own. ``write(obj, directory)``
        writes files into an empty directory in memory, and ``read(obj, directory)`` finds them there. The directory is
        a `Path`, and exists only during the call.
    collective
        All ranks call `write` together, and `read` too. Those of a host share the directory, and `read` finds the
        files of all hosts. Only for `taskgraph.steps`.
    covers
        Names of packages. Their objects that an object leads to are saved with it, and are left alone otherwise. Only
        for `taskgraph.steps`.
    protect
        ``protect(obj, steps)`` is what `taskgraph.protect` calls. It makes the library mark its steps: see `Marker`.
    steps_only
        `taskgraph.run` does without these functions: the objects are bound to the processes that have made them.

    Raises
    ------
    UsageError
        `cls` is no such class, or the other arguments do not fit together.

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
            raise UsageError(f"{call}: write= and read= take the place of save=, restore=, make= and scratch=")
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
                f"the loop has made this {name}, so read= has no object to restore: make it before the loop"
            )

    kind = InSharedDirectory if is_collective else InDirectory
    calls = partial(_call, "write", name, write), partial(_call, "read", name, read)
    return Adapter(kind(*calls), reduce=refuse_new, named_state=lambda value: {}, is_given=True)


def _by_state(cls: type | str, name: str, save: Any, restore: Any, make: Any, scratch: bool) -> Adapter:
    call = f"tg.register({name})"
    if scratch and (save or restore):
        raise UsageError(f"{call}: scratch=True saves nothing: leave it out, or leave out save= and restore=")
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
    """Say how to save and restore a state that no variable leads to, such as the generator of a compiled library.

    Each task has its own. It begins with the state that the script has when it calls `taskgraph.run`.

    Parameters
    ----------
    name
        Names the state in checkpoints and messages. Another call with the same name replaces the functions. With the
        name of a shared object of the program, such as ``"solver.so"``, they stand for all its static variables.
    save
        ``save()`` returns the state, as anything that can be pickled.
    restore
        ``restore(state)`` sets it.

    Raises
    ------
    UsageError
        The name is no text, or a function does not take these arguments.
    """
    call = f"tg.register_global({name!r})"
    if not isinstance(name, str) or not name:
        raise UsageError(f"{call}: the name has to be a text, such as 'cv2.rng'. For a class use tg.register")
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
    """Say that the result does not depend on what an object contains, and return the object.

    It is neither saved nor refused. After a failure the loop finds it as the code before the loop has made it. The
    tasks of a process share one at module level.

    Raises
    ------
    UsageError
        The object is a number, a text or a class, which equal ones cannot be told from.

    Examples
    --------
    >>> timers = tg.scratch({})  # doctest: +SKIP
    """
    if isinstance(obj, type):
        raise UsageError(f"tg.scratch({obj.__name__}) takes an object: write tg.register({obj.__name__}, scratch=True)")
    if isinstance(obj, (*ATOMS, tuple, frozenset)):
        raise UsageError(
            f"tg.scratch({obj!r:.60}): a {type(obj).__name__} is kept with the variable that has it: put it into a "
            "dictionary, and give that to tg.scratch"
        )
    mark_as_scratch(obj)
    return obj


def look_at_names() -> None:
    """Raise `UsageError` if the program has registered a name that its library turns out not to have."""
    for name in given_names():
        _name_of(name)


def _name_of(cls: object) -> str:
    """Return the name of what `register` was given, if it may be a class that can be registered."""
    if isinstance(cls, str):
        if not re.fullmatch(r"\w+(\.[\w<>]+)+", cls):
            raise UsageError(f"tg.register({cls!r}): give the class, or its name with its module: 'package.Class'")
        module = cls.rpartition(".")[0]
        if isinstance(found := imported(cls), type):
            _name_of(found)
        elif module in sys.modules and module != "__main__" and not _exists(cls):
            raise UsageError(f"tg.register({cls!r}): {module} has no such class: correct the name")
        return cls
    if not isinstance(cls, type):
        raise UsageError(f"tg.register({cls!r:.60}) takes a class or its name: give it {type(cls).__name__}")
    if cls in (object, list, tuple, dict, set, frozenset, np.ndarray) or issubclass(cls, ATOMS):
        raise UsageError(
            f"tg.register({cls.__name__}): taskgraph keeps these itself. To leave out a single object, use tg.scratch"
        )
    return cls.__name__


def _exists(name: str) -> bool:
    """Return whether a class has a name. Some compiled ones are not in the module that they name."""
    todo: list[type] = [object]
    while todo:
        if full_name(cls := todo.pop()) == name:
            return True
        subclasses: list[type] = type.__subclasses__(cls)
        todo += (one for one in subclasses if one.__base__ is cls)
    return False


def _check(call: str, form: str, function: Any, num_arguments: int, *, is_needed: bool = False) -> None:
    """Raise `UsageError` unless a function can be called as `form` shows."""
    if function is None and not is_needed:
        return
    keyword = form.partition("(")[0]
    if not callable(function):
        raise UsageError(f"{call}: {keyword}={function!r:.60} is no function: give one that is called as {form}")
    try:
        inspect.signature(function).bind(*[None] * num_arguments)
    except TypeError as error:
        raise UsageError(f"{call}: {keyword}= is called as {form}, and does not take that: {error}") from None
    except ValueError:  # a compiled function need not have a signature
        pass


def _call(keyword: str, name: str, function: Callable[..., T], *arguments: object) -> T:
    try:
        return function(*arguments)
    except Exception as error:
        raise UsageError(f"{keyword}= of {name} has raised {type(error).__name__}: {error}") from error


class _Registered(Kind):
    """An object with `save` and `restore`. Its content is a pickle, because the state may be its own memory."""

    levels = 1
    has_hidden_state = is_given = True
    order = 3  # its state may refer to others, and `restore` may copy them

    def __init__(self, name: str, save: Callable[[Any], Any], restore: Callable[[Any, Any], object]) -> None:
        self._name, self._save, self._restore = name, save, restore

    def borrow(self, value: Any) -> Any:
        return (_call("save", self._name, self._save, value),)

    def content(self, value: Any) -> Any:
        state = self.borrow(value)
        try:
            return dumps(state)
        except Exception as error:
            raise UsageError(f"save= of {self._name} has returned what cannot be pickled: {error}") from error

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
    """Stands for a registered object, and has the state that it has saved."""

    state: Any


adapt(lambda cls: cls is SavedObject, Adapter(_Registered("", lambda one: one.state, setattr), is_given=True))  # type: ignore[arg-type]


class Global:
    """What `register_global` was given, and its kind."""

    save: Callable[[], Any]
    restore: Callable[[Any], object]

    def __init__(self, name: str) -> None:
        self.kind = _Registered(name, lambda one: one.save(), lambda one, state: one.restore(state))


def _named_state(save: Callable[[Any], Any], value: object) -> Mapping[str, object]:
    state = save(value)
    return state if isinstance(state, dict) and all(type(key) is str for key in state) else {"state": state}


@dataclass(frozen=True)
class _Reduce:
    """Says how to make an object again that the loop has made."""

    cls: type | str
    name: str
    save: Callable[[Any], Any] | None
    make: Callable[..., Any] | None
    is_of_package: bool = False  # the user has not chosen this adapter, so an object that has a pickle may use it

    def __call__(self, value: object, is_state: bool) -> Reduced | None:
        if self.make is not None:
            return _make, (self.cls, *([] if self.save is None else [_call("save", self.name, self.save, value)]))
        has_pickle = hasattr(value, "__setstate__") or type(value).__reduce__ is not object.__reduce__
        if self.save is not None and is_state and not (self.is_of_package and has_pickle):
            raise CannotCopy(
                f"the loop has made this {type(value).__name__}, so restore= has no object to restore: give "
                f"tg.register({self.name}, ...) also make=, which returns a new one from a state. If save= has "
                "returned this object, let it return arrays or bytes instead"
            )
        return None


def _make(cls: type | str, *state: object) -> object:
    if isinstance(cls, str) and given(cls) is None:
        importlib.import_module(cls.partition(".")[0])  # its package may have the adapter
    load_adapters()
    reduce = (given(cls) or Adapter()).reduce
    if not isinstance(reduce, _Reduce) or reduce.make is None:
        name = cls if isinstance(cls, str) else cls.__name__
        raise UsageError(f"the saved state has a {name} that the loop has made: call tg.register({name}, make=...)")
    return _call("make", reduce.name, reduce.make, *state)

"""`steps`, `protect`, `resuming` and `on_commit`."""

from __future__ import annotations

import atexit
import concurrent.futures.thread  # noqa: F401  # its exit handler must run after ours, which still writes checkpoints
import inspect
import operator
import sys
import threading
import types
import weakref
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Generic, Self, SupportsIndex, TypeVar, cast, overload

import numpy as np

from taskgraph._native.memory.aligned import align_arrays
from taskgraph.core.definition import UserCode
from taskgraph.core.rank.exit import note_exit_status
from taskgraph.core.stored.relative_place import with_absolute_place
from taskgraph.core.stored.same_name import identity_of, likely
from taskgraph.core.system.mpi_finalize import is_job_running
from taskgraph.core.system.origin import add_package_of, is_of_program
from taskgraph.errors import UsageError
from taskgraph.loops.outputs.at_import import program_start
from taskgraph.loops.outputs.restore import OutputFiles
from taskgraph.loops.steps.already_finished import end_if_unchanged, finished_run
from taskgraph.loops.steps.counters import STEP, Counter, counter_of
from taskgraph.loops.steps.items import Items, items_of
from taskgraph.loops.steps.job import StepsJob, number_of_ranks, will_resume
from taskgraph.loops.steps.loop import Loop
from taskgraph.loops.steps.session import Session
from taskgraph.loops.steps.variables import function_in
from taskgraph.loops.variables.loop_frame import loop_frame
from taskgraph.loops.variables.zeros import Zeros
from taskgraph.state.cpython.flow import name_of_loop, targets_of_loop
from taskgraph.state.cpython.trials import require_loops
from taskgraph.state.objects import random_state, seeds
from taskgraph.state.registry.adapter import begin_steps, full_name, protector_of
from taskgraph.state.saving.register import Marker

T = TypeVar("T")


class _Process:
    """What this process has asked for. Its first loop starts the job."""

    def __init__(self) -> None:
        self.files = OutputFiles(program_start)
        self.session: Session | None = None
        self.options: Mapping[str, Any] = {}
        self.asked: tuple[tuple[str | None, str], bool] | None = None
        self.calls: list[tuple[Callable[..., object], Sequence[Any], Mapping[str, Any]]] = []

    def session_for(self, frame: types.FrameType, options: Mapping[str, Any], code: UserCode) -> Session:
        """Return the session. Start it if this is the first loop, which runs `code`."""
        if self.session is None and is_job_running():
            raise UsageError(
                "tg.steps cannot be used within tg.run or a Job: in tg.run, write `for step in comm.steps(n)`"
            )
        if threading.current_thread() is not threading.main_thread():
            raise UsageError(
                f"tg.steps was called in the thread {threading.current_thread().name}: use it in the main thread"
            )
        add_package_of(function_in(frame))
        if self.session is None:
            self._start(frame, options, code)
        assert self.session is not None
        for option, value in options.items():
            if option not in self.options or _comparable(self.options[option]) != _comparable(value):
                raise UsageError(
                    f"{option}={value!r}: the first loop over tg.steps starts the job, so pass options there"
                )
        if self.session.is_over:
            raise UsageError(
                "tg.steps was called after its job had ended: do not catch the SystemExit that a loop raises"
            )
        return self.session

    def _start(self, frame: types.FrameType, options: Mapping[str, Any], code: UserCode) -> None:
        job = StepsJob(options, number_of_ranks())
        if self.asked is not None and self.asked[0] != identity_of(job._config):
            raise UsageError(
                f"tg.resuming() used the checkpoint location and job name {self.asked[0]}, but tg.steps uses "
                f"{identity_of(job._config)}: pass the same name= and checkpoint= to both"
            )
        expected = likely(job._config, of_any_command=True)
        self.files.configure(with_absolute_place(expected))  # they look at the store later, and a step may chdir
        self.files.begin_loop()  # before the engine opens files of its own
        if self.asked is None:
            will_resume(expected)
        if (finished := finished_run(expected)) is not None:
            end_if_unchanged(finished, expected, self.files)
        if job._config.check is not None:
            align_arrays(Zeros.ALL)
        begin_steps()
        note_exit_status()
        if self.asked is not None and self.asked[1]:  # the setup code may have left out what the checkpoint has
            code = code._replace(restored=[*frame.f_globals.values(), *frame.f_locals.values()])
        else:
            code = code._replace(
                seeds=random_state.digest_of_seeded(with_python=seeds.is_seeded()), is_unseeded=seeds.may_have_drawn()
            )
        awaited = expected.name if self.asked is not None and self.asked[1] else None
        session = Session(job, function_in(frame), self.files, code, awaited)
        self.session, self.options = session, options
        # `atexit` would be too late: by then Python starts no threads, and libraries may have finalized MPI.
        threading._register_atexit(session.finish)  # type: ignore[attr-defined]
        session.start()
        while self.calls:
            session.on_commit(*self.calls.pop(0))

    def make_calls(self) -> None:
        """Make the calls of a program that has ended without a loop."""
        for function, arguments, keywords in self.calls:
            function(*arguments, **keywords)


def _comparable(value: object) -> object:
    """Return an option without its functions. A loop that begins again makes new ones for ``other_ranks``."""
    return {key: callable(one) or one for key, one in value.items()} if type(value) is dict else value


_process = _Process()
atexit.register(_process.files.leave_at_exit)
atexit.register(_process.make_calls)


class Steps(Generic[T]):
    """What `steps` returns. Only a ``for`` loop may iterate over it, directly or through tqdm."""

    def __init__(
        self,
        source: Iterable[T] | None,
        name: str,
        keep: Sequence[object] | None,
        scratch: Collection[str],
        options: Mapping[str, Any],
    ) -> None:
        self._source, self._name, self._keep, self._scratch, self._options = source, name, keep, scratch, options

    def __len__(self) -> int:
        return len(self._source)  # type: ignore[arg-type]

    def __iter__(self) -> Iterator[T]:
        frame = loop_frame(sys._getframe(1))
        if frame is None:
            raise UsageError(
                "tg.steps must be what a for loop iterates over: anything in between, such as enumerate or zip, "
                "would start from the beginning after a failure. Move that inside: `for i, batch in "
                "tg.steps(enumerate(loader))`"
            )
        return self._run(frame)

    def _run(self, frame: types.FrameType) -> Iterator[T]:
        # The loop itself compares its items if they are a sequence, which may have grown.
        is_sequence = self._source is None or isinstance(self._source, Sequence | np.ndarray)
        code = UserCode({} if is_sequence else {"the items of the loop": self._source}, loop=(frame, self._scratch))
        session = _process.session_for(frame, self._options, code)
        loop = Loop(session, frame, self._name, items_of(self._source), self._keep, self._scratch, code)
        loop.counter = counter_of(loop.count, targets_of_loop(frame.f_code, frame.f_lasti), self._source)
        yield from loop.run()


@overload
def steps(
    items: Iterable[T], /, *, keep: Iterable[object] | None = None, scratch: Iterable[str] = (), **options: Any
) -> Steps[T]: ...
@overload
def steps(
    *numbers: SupportsIndex, keep: Iterable[object] | None = None, scratch: Iterable[str] = (), **options: Any
) -> Steps[int]: ...
def steps(*what: Any, keep: Iterable[object] | None = None, scratch: Iterable[str] = (), **options: Any) -> Steps[Any]:
    """Protect a loop of any MPI or PyTorch program: write ``for step in tg.steps(n)`` in place of ``range(n)``.

    The program's variables are saved between steps. After a failure, ``taskgraph run`` restarts all ranks, the setup
    code runs again, the variables are restored, and the loop resumes. All ranks must run the same number of
    steps, and every message must be received in the step that sent it.

    Parameters
    ----------
    *what
        The arguments of `range`, or any iterable such as a `DataLoader`. Without arguments, count until ``break``.
    keep
        Save only these objects, number and string variables, and the random number generators.
    scratch
        Names of variables not to save. After a failure they keep the value that the setup code gives them.
    **options
        Options such as `checkpoint` and `name` (by default the script's name). Pass them to the program's first loop.
        ``other_ranks=True`` lets the job resume on a different number of ranks. So does a
        dictionary that maps names to redistribution rules: a `split`, ``"sum"``, ``"rank 0"``, ``"own"``, ``"anew"``,
        or a function that takes the list of all old ranks' values and returns this rank's value.

    Raises
    ------
    UsageError
        An argument is invalid, or the loop uses an object that cannot be saved.
    SystemExit
        The job has ended: it was stopped with a checkpoint (status 75), or another rank has failed. With
        ``resume="idempotent"`` it had finished before (status 0).

    Examples
    --------
    >>> for step in tg.steps(1000, checkpoint="checkpoints"):  # doctest: +SKIP
    ...     comm.Allreduce(local, total)
    """
    names = _checked(keep, scratch)
    caller = sys._getframe(1)
    return Steps(
        _source(what),
        name_of_loop(caller.f_code, caller.f_lasti),
        cast("Sequence[object] | None", keep),
        names,
        options,
    )


def _checked(keep: object, scratch: Iterable[str]) -> list[str]:
    """Raise `UsageError` unless a loop can run with these arguments. Return the names of `scratch`."""
    if not isinstance(keep, list | tuple | None):
        raise UsageError(f"keep= must be a list of objects, not {type(keep).__name__}: write keep=[u]")
    names = [scratch] if isinstance(scratch, str) else list(scratch)
    for one in names:
        if not isinstance(one, str):
            raise UsageError(f"scratch= takes the names of variables, not {type(one).__name__}: write scratch=['pid']")
    require_loops()
    return names


def _source(what: Sequence[Any]) -> Iterable[Any] | None:
    if not what or (len(what) == 1 and what[0] is None):
        return None
    if len(what) == 1 and isinstance(what[0], Iterable) and getattr(what[0], "ndim", 0) != 0:
        return what[0]  # a tensor of one integer would pass for that integer
    try:
        return range(*map(operator.index, what))
    except TypeError:
        if len(what) == 1 and (isinstance(what[0], Iterable) or hasattr(what[0], "__getitem__")):
            return what[0]  # type: ignore[no-any-return]
    raise UsageError(f"tg.steps({', '.join(map(repr, what))}): pass integers as for range, or one iterable")


class _Marker:
    """The `Marker` of one call of a library."""

    def __init__(self, steps: Generator[int, None, None], items: Items) -> None:
        self._steps, self._items = steps, items

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, /, *details: object) -> None:
        if kind is None and inspect.getgeneratorstate(self._steps) == inspect.GEN_SUSPENDED:
            self._items.has_ended = True
            next(self._steps, None)
        self._steps.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> int:
        return next(self._steps)

    def carry_over(self, step: int, then: Any, now: Any, accumulation: int | None = None) -> int | None:
        assert _process.session is not None
        if (other := _process.session.other_ranks) is None or not other.has_just_arrived(_process.session.beats):
            return None
        step = other.carry(step, then, now, accumulation)
        other.say()
        return step


def protect(obj: T, /, *, keep: Sequence[object] | None = None, scratch: Iterable[str] = (), **options: Any) -> T:
    """Protect the loop inside a library object, such as a trainer or a simulation, and return the object.

    The job behaves as with `steps`. After a failure the script runs again, and the library call performs only the
    remaining steps.

    Parameters
    ----------
    obj
        An object whose class has an adapter, or was passed to `taskgraph.register` with ``protect=``.
    keep, scratch, **options
        As for `steps`.

    Raises
    ------
    UsageError
        No adapter knows the object's loop, or an argument is invalid.

    Examples
    --------
    >>> tg.protect(trainer)  # doctest: +SKIP
    >>> trainer.train()  # doctest: +SKIP
    """
    names, cls = _checked(keep, scratch), type(obj)
    if (protector := protector_of(cls)) is None:
        raise UsageError(_UNKNOWN.format(name=full_name(cls)))

    def marker(count: int | None = None, unit: str = STEP, /, **state: object) -> Marker:
        frame = sys._getframe(1)
        while not is_of_program(frame.f_globals.get("__name__")) and frame.f_back is not None:
            frame = frame.f_back
        name, items = f"the {cls.__name__}", items_of(_source([count]))
        owners = {name: obj} | {f"{name}'s {key}": one for key, one in state.items()}

        def run() -> Generator[int, None, None]:  # the library may open files before its first step
            session = _process.session_for(frame, options, code := UserCode({name: obj}))
            loop = Loop(session, frame, f"the loop of {cls.__name__}", items, keep, names, code, owners)
            loop.counter = Counter(loop.count, unit)
            yield from loop.run()

        return _Marker(run(), items)

    if id(obj) not in _protected:
        protector(obj, marker)
        with suppress(TypeError):
            _protected[id(obj)] = obj
    return obj


_protected = weakref.WeakValueDictionary[int, object]()
_UNKNOWN = """\
tg.protect does not know how an object of class {name} runs its steps. Write a loop over tg.steps that runs one at a \
time, or register an adapter:

    def protect(obj, steps):
        def run(n):                     # replaces the method that runs n steps
            with steps(n) as marker:
                for step in marker:     # or call next(marker) from a callback, between two steps
                    ...
        obj.run = run

    tg.register("{name}", protect=protect)"""


def resuming(**options: Any) -> bool:
    """Return whether the first loop over `steps` will resume from a saved state. This is not a collective call.

    Parameters
    ----------
    **options
        The same `name`, `checkpoint` and `resume` that you pass to `steps`, if any.

    Examples
    --------
    >>> results = h5py.File("results.h5", "a" if tg.resuming() else "w")  # doctest: +SKIP
    """
    if _process.session is not None:
        return _process.session.state.has_resumed
    config = StepsJob(options, number_of_ranks())._config
    if _process.asked is None or _process.asked[0] != identity_of(config):
        expected = likely(config, of_any_command=True)
        _process.asked = identity_of(config), will_resume(expected)
        _process.files.ask(with_absolute_place(expected), will_resume=_process.asked[1])
    return _process.asked[1]


def on_commit(function: Callable[..., object], /, *args: Any, **kwargs: Any) -> None:
    """Defer a call until the current step of a loop over `steps` can no longer be rolled back.

    Use it for side effects that must not be repeated, such as appending to a file. The arguments are copied
    immediately. If the loop runs to its end, all pending calls are made before the code after it. After a ``break``,
    they are made when the program ends.

    Parameters
    ----------
    function
        A function that can be pickled. It must not communicate with other ranks.
    *args, **kwargs
        Its arguments.

    Examples
    --------
    >>> import taskgraph as tg
    >>> for step in tg.steps(2):  # doctest: +SKIP
    ...     tg.on_commit(print, "finished step", step)
    finished step 0
    finished step 1
    """
    if _process.session is not None:
        _process.session.on_commit(function, args, kwargs)
    elif is_job_running():
        raise UsageError("tg.on_commit cannot be used within tg.run or a Job: use comm.on_commit or ctx.on_commit")
    else:
        _process.calls.append((function, args, kwargs))

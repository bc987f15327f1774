"""What the program and its libraries have taught taskgraph, and when the adapter of a library is loaded.

Rule 1: what the program has registered comes first, then what other packages have, then what we have.
Rule 2: an adapter is loaded when its library has been imported completely, and never imports another one.
"""

from __future__ import annotations

import gc
import sys
import types
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from pkgutil import iter_modules, resolve_name
from typing import Any, NamedTuple, Protocol

from numpy.typing import NDArray

from taskgraph._native.state.objects import PerType, forget_all
from taskgraph.core.system.after_import import after_import
from taskgraph.core.system.origin import imported, own_work
from taskgraph.errors import UsageError
from taskgraph.state.entry_points import entry_points_of
from taskgraph.state.kind import Kind, Reduced

ENTRY_POINTS = "taskgraph.adapters"
"""The group in which a package offers adapters. The name of an entry point is the module that it waits for."""

USE_STEPS = "To use the communicators of MPI or of a library, write `for step in tg.steps(n)` without tg.run"
"""Ends each refusal of a program for its communicator."""


class Adapter(NamedTuple):
    """How the objects of a class take part in the state. Each field may be left out.

    Attributes
    ----------
    kind, outside
        How one is restored in place, and how if it lies outside of the function.
    reduce
        Returns how to make one again that the loop has made, or None if pickle knows that. Its second argument says
        whether the object belongs to a state, and not to a result or a message.
    refuse
        Returns what an object is and what to write instead, if it cannot be kept.
    named_state
        Returns what readers of a checkpoint get in place of its attributes.
    digest, size
        For a tensor or a table: return a checksum of its data, and the number of its bytes.
    growth
        Returns how many bytes one gains in the next step, such as a new optimizer.
    shared
        Returns the objects that are the same in all tasks because of one, given it and all objects of the state.
    data_parts
        Returns the arrays and labels of a table, without copying them.
    arrays
        For a tensor: returns copies of its numbers.
    source
        For a compiled function that keeps the first values of its global variables: returns the function of Python.
    lacks_position
        For an iterable with a `state_dict`: returns why a loop cannot resume from that, or None if it can.
    covers
        The packages whose objects are saved with one, if it leads to them.
    is_whole
        Whether it is pickled with all that it refers to, and not compared after a restart.
    by_attributes
        Whether its attributes restore it in place, although its class has ``__setstate__``.
    is_constant
        Whether it never changes, so that one which the restarted function has made stays as it is.
    is_given
        Whether `taskgraph.register` has made the adapter. Nothing else looks into the object then, or refuses it.
    """

    kind: Kind | None = None
    outside: Kind | None = None
    reduce: Callable[[Any, bool], Reduced | None] | None = None
    refuse: Callable[[Any], str | None] | None = None
    named_state: Callable[[Any], Mapping[str, object] | None] | None = None
    digest: Callable[[Any], int] | None = None
    size: Callable[[Any], int] | None = None
    growth: Callable[[Any], int] | None = None
    shared: Callable[[Any, Iterable[object]], Iterable[object]] | None = None
    arrays: Callable[[Any], list[NDArray[Any]]] | None = None
    data_parts: Callable[[Any], list[object]] | None = None
    source: Callable[[Any], types.FunctionType | None] | None = None
    lacks_position: Callable[[Any], str | None] | None = None
    covers: tuple[str, ...] = ()
    is_whole: bool = False
    by_attributes: bool = False
    is_constant: bool = False
    is_given: bool = False


class Generators(Protocol):
    """A library's global random number generator."""

    def objects(self) -> dict[str, object]:
        """Return the objects by which the program may refer to it, by path."""

    def take(self) -> Any:
        """Return the state."""

    def restore(self, state: Any) -> None:
        """Set the state. None: the task has not met the library yet."""

    def is_seeded(self) -> bool:
        """Return whether the script has seeded it."""

    def seeded(self, seed: int) -> Any:
        """Return the state that follows from a seed."""


class GeneratorsOfDevices(Protocol):
    """What `Generators` may also have if they are several, or if their state holds more than random numbers."""

    def seed(self, seed: int) -> None:
        """Seed all of them."""

    def positions(self) -> dict[str, object]:
        """Return something that changes with each draw, for each generator by its name."""


class ThreadGenerators(NamedTuple):
    """What `taskgraph.adapters.register_thread_generators` was given."""

    memory: Callable[[], dict[str, Any]]
    seed: Callable[[bytes], None]


class Holding(Protocol):
    """Objects that a library holds for the program, such as open figures. `label` names one of them."""

    label: str

    def take(self) -> Any:
        """Return the container in which the library has them now."""

    def switch_to(self, container: Any) -> None:
        """Let the library use a container. None: a new one."""

    def objects(self) -> dict[Any, object]:
        """Return the objects, by their keys."""

    def restore(self, objects: Mapping[Any, Any]) -> None:
        """Let the library hold these objects."""


class SharedMemory(Protocol):
    """Lets the tensors of a library share their memory with each other and with arrays, within one pickle."""

    def is_shared(self, array: NDArray[Any]) -> bool:
        """Return whether an array shares the memory of a tensor."""

    def reduce(self, value: Any, is_state: bool) -> Reduced | None:
        """Return how to make a tensor or an array again. None: it is something else."""


class Cursor(Protocol):
    """Saves a `taskgraph.steps` loop's position in an iterable, so that a resume does not fetch items again."""

    def place(self, items: Iterator[Any]) -> bytes:
        """Return where the iterator of the loop is."""

    def resume(self, step: int, place: bytes) -> Iterator[Any] | None:
        """Return an iterator at a place. None: the items have to be drawn again, and the user has been told."""


class OpenFile(NamedTuple):
    """A file that a library holds open.

    Attributes
    ----------
    flush
        Flushes the file for a snapshot, and returns what `reopen` needs. Raising `UsageError` postpones the snapshot.
    is_log
        Whether it only grows, so that it can be cut to an earlier size.
    close, reopen
        Called before and after the file is rolled back. `reopen` gets the file's path at the snapshot, and what `flush`
        returned then.
    needs_inode
        Whether the library cannot close the file, so that it must be rolled back in place.
    """

    path: str
    flush: Callable[[], object]
    is_log: bool = False
    close: Callable[[], object] | None = None
    reopen: Callable[[str, Any], object] | None = None
    needs_inode: bool = False


def instances_of(cls: type) -> list[Any]:
    """Return the objects of a class that is written in Python, and of its subclasses."""
    classes = [cls]
    for one in classes:
        classes += type.__subclasses__(one)
    return [one for one in gc.get_referrers(*classes) if type(one) in classes]


class Tracker(Protocol):
    """The open run of an experiment tracker or similar library."""

    def current(self) -> str | None:
        """Return the id of the run."""

    def leave(self) -> None:
        """Give up the run that the code before the loop has started again. Files go back after this."""

    def resume(self, run: str) -> None:
        """Go on in an earlier run."""


@dataclass
class Libraries:
    """What adapters say about their libraries as a whole.

    Attributes
    ----------
    adapted
        The packages whose adapters have been loaded.
    globals, on_global
        What `taskgraph.register_global` was given, by path, and what a job wants to be called after each.
    generators, holdings
        By a name that checkpoints contain.
    thread_generators
        The generators that each thread has for itself.
    shared_memory
        Make a `SharedMemory`, given the arrays and tensors that the restored function has too.
    in_place
        Packages whose compiled classes have a ``__setstate__`` that also restores an old object.
    compilers
        Packages whose closures hold only what they can make again.
    parts
        Return the objects that are saved with one, by the name of its class.
    bars
        Whether modules show how far the program is, and do no more than to pass on the steps, by the start of the name.
    open_files
        Return the files that the library holds open for writing, for `taskgraph.steps`.
    trackers
        For `taskgraph.steps`, by a name that checkpoints contain.
    cursors
        Return a `Cursor` for the iterable of a loop that is about to begin, or None.
    layouts, shards
        What `taskgraph.state.layouts` was told of classes, by their names.
    batchings
        Return the `taskgraph.state.position.Batching` of a loader, or None.
    on_disk
        Return whether an object is a writable array in a file.
    uses_devices
        Return whether this process computes on devices, which ranks cannot share.
    select_device
        What `register_devices` was given, by library.
    """

    adapted: set[str] = field(default_factory=set)
    globals: dict[str, Any] = field(default_factory=dict)
    on_global: list[Callable[[], None]] = field(default_factory=list)
    generators: dict[str, Generators] = field(default_factory=dict)
    holdings: dict[str, Holding] = field(default_factory=dict)
    thread_generators: list[ThreadGenerators] = field(default_factory=list)
    shared_memory: list[Callable[[Iterable[Any]], SharedMemory]] = field(default_factory=list)
    in_place: set[str] = field(default_factory=lambda: {"numpy", *sys.stdlib_module_names})
    compilers: set[str] = field(default_factory=set)
    parts: dict[str, Callable[[Any], Iterable[object]]] = field(default_factory=dict)
    bars: dict[str, bool] = field(default_factory=dict)
    open_files: list[Callable[[], Iterable[OpenFile]]] = field(default_factory=list)
    trackers: dict[str, Tracker] = field(default_factory=dict)
    cursors: list[Callable[[Iterable[Any]], Cursor | None]] = field(default_factory=list)
    layouts: dict[str, Callable[[Any], Any]] = field(default_factory=dict)
    shards: dict[str, Callable[[Any], Any]] = field(default_factory=dict)
    batchings: list[Callable[[Any], Any]] = field(default_factory=list)
    on_disk: list[Callable[[Any], bool]] = field(default_factory=list)
    uses_devices: list[Callable[[], bool]] = field(default_factory=list)
    select_device: dict[str, Callable[[int], Any]] = field(default_factory=dict)


libraries = Libraries()


# ---- classes ----


_rules: list[tuple[str | Callable[[type], bool], Adapter]] = []
_rules_of_steps: list[tuple[str | Callable[[type], bool], Adapter]] = []
_is_for_steps = False
_of_program: dict[type | str, Adapter] = {}
_of_packages: dict[type | str, Adapter] = {}
_NONE = Adapter()


def adapt(classes: str | Callable[[type], bool], adapter: Adapter) -> None:
    """Add an adapter of ours, for a class and its subclasses or for all that a function accepts. The first counts."""
    _rules.append((classes, adapter))
    forget_all()


def begin_steps() -> None:
    """Let the adapters for `taskgraph.steps` count, before the others. There all ranks run the code before the loop."""
    global _is_for_steps
    _is_for_steps = True
    forget_all()
    for call in at_first_loop:
        call()


def is_for_steps() -> bool:
    """Return whether this process has begun a loop over `taskgraph.steps`."""
    return _is_for_steps


at_first_loop: list[Callable[[], object]] = []
"""What `begin_steps` calls."""


def when_steps_begin(call: Callable[[], object]) -> None:
    """Call a function when the first loop over `taskgraph.steps` begins, or now if it has begun."""
    if _is_for_steps:
        call()
    else:
        at_first_loop.append(call)


def give(cls: type | str, adapter: Adapter, *, steps_only: bool = False) -> None:
    """Add an adapter that `taskgraph.register` has made."""
    table = _of_packages if _loading else _of_program

    def add() -> None:
        table[cls] = adapter
        forget_all()

    if steps_only:
        when_steps_begin(add)
    else:
        add()


def add_rule(classes: str | Callable[[type], bool], adapter: Adapter, *, steps_only: bool, is_ours: bool) -> None:
    """Add an adapter that `taskgraph.adapters.declare` has made. Those of others come before ours."""
    rules = _rules_of_steps if steps_only else _rules
    rules.insert(len(rules) if is_ours else 0, (classes, adapter))
    forget_all()


protectors: dict[type | str, Callable[[Any, Any], object]] = {}
"""What `taskgraph.register` was given as ``protect=``, by class."""


def give_protector(cls: type | str, protect: Callable[[Any, Any], object]) -> None:
    """Add one of these. An adapter does not replace that of the program."""
    if not (_loading and cls in protectors):
        protectors[cls] = protect


def protector_of(cls: type) -> Callable[[Any, Any], object] | None:
    """Return the function that marks the steps of the objects of a class."""
    load_adapters()
    return next((one for base in cls.__mro__ for key, one in protectors.items() if _is(base, key)), None)


def given(cls: type | str) -> Adapter | None:
    """Return the adapter that was registered with just this class or name."""
    return _of_program.get(cls) or _of_packages.get(cls)


def registered_by_program(cls: type) -> type | None:
    """Return the class, or the base of it, for which the program itself has given the adapter."""
    return next((base for base in cls.__mro__ for key in _of_program if _is(base, key)), None)


def parts_saved_with(value: object) -> list[object]:
    """Return the objects whose state the adapter of an object saves with it."""
    finders = (find for key, find in libraries.parts.items() if any(_is(base, key) for base in type(value).__mro__))
    return [part for find in finders for part in find(value)]


def of_class(table: Mapping[str, Any]) -> PerType[list[Any]]:
    """Return a function that finds what a table has for a class and its bases, by their names."""
    return PerType(lambda cls: [one for base in cls.__mro__ for name, one in table.items() if _is(base, name)])


def given_names() -> list[str]:
    """Return the names by which the program has registered classes."""
    return [name for name in _of_program if isinstance(name, str)]


def full_name(cls: type) -> str:
    """Return the name by which a class can be registered."""
    return f"{cls.__module__}.{cls.__qualname__}"


def _is(cls: type, key: type | str) -> bool:
    return key is cls or (isinstance(key, str) and (key == full_name(cls) or imported(key) is cls))


def _adapter_of(cls: type) -> Adapter:
    load_adapters()
    for table in (_of_program, _of_packages):
        for found in (adapter for base in cls.__mro__ for key, adapter in table.items() if _is(base, key)):
            return found
    for key, adapter in _rules_of_steps * _is_for_steps + _rules:
        if any(_is(base, key) for base in cls.__mro__) if isinstance(key, str) else key(cls):
            return adapter
    return _NONE


adapter_of = PerType(_adapter_of)
"""Returns the adapter of a class. Most have an empty one."""


def within(package: str) -> Callable[[type], bool]:
    """Return a predicate that is true for classes defined in the modules of a package."""
    return lambda cls: str(cls.__module__).startswith(f"{package}.")


def is_of_bar(module: object) -> bool:
    """Return whether a module is among `Libraries.bars`."""
    start = max(filter(str(module).startswith, libraries.bars), key=len, default=None)
    return start is not None and libraries.bars[start]


# ---- single objects ----

SCRATCH_OBJECTS: dict[int, object] = {}
"""What `taskgraph.scratch` was given, by id: a weak reference, or else the object, so that no other gets its id."""


def mark_as_scratch(value: object) -> None:
    """Add an object to these. Those that nothing else refers to are forgotten."""
    if id(value) in SCRATCH_OBJECTS:
        return
    for key in [key for key in SCRATCH_OBJECTS if _references(SCRATCH_OBJECTS, key) <= _UNUSED]:
        if not isinstance(SCRATCH_OBJECTS[key], weakref.ref):
            del SCRATCH_OBJECTS[key]
    try:
        SCRATCH_OBJECTS[id(value)] = weakref.ref(value, partial(SCRATCH_OBJECTS.pop, id(value)))
    except TypeError:
        SCRATCH_OBJECTS[id(value)] = value


def _references(table: Mapping[int, object], key: int) -> int:
    return sys.getrefcount(table[key])


_UNUSED = _references({0: []}, 0)

# ---- loading ----

_offers: list[tuple[str, str]] = []
_loading: list[str] = []
_num_modules = -1


def offer(library: str, adapter: str) -> None:
    """Name a module, or ``module:function``, that is imported or called once a library has been imported."""
    _offers.append((library, adapter))


def offer_package(name: str, path: Iterable[str]) -> None:
    """Offer each module of a package for the library that has its name."""
    for module in iter_modules(path):
        offer(module.name, f"{name}.{module.name}")


def is_loading() -> bool:
    """Return whether the caller is an adapter that is being loaded, and not the program."""
    return bool(_loading)


def load_with(library: str) -> None:
    """Load our adapter of a library as soon as that is imported, and not only when an object needs it."""
    after_import(library, partial(_load, *next(one for one in _offers if one[0] == library)))


def load_adapters() -> None:
    """Load the adapters of the libraries that were imported since the last call.

    Raises
    ------
    UsageError
        An adapter has failed.
    """
    global _num_modules
    if len(sys.modules) == _num_modules or _loading:
        return
    if _num_modules < 0:
        with own_work():
            _offers.extend(entry_points_of(ENTRY_POINTS))
    _num_modules = len(sys.modules)
    for library, adapter in [one for one in _offers if sys.modules.get(one[0]) is not None]:
        if getattr(getattr(sys.modules[library], "__spec__", None), "_initializing", False):
            _num_modules = 0  # look again
        else:
            _offers.remove((library, adapter))
            _load(library, adapter)


def _load(library: str, adapter: str) -> None:
    _loading.append(adapter)
    libraries.adapted.add(library.partition(".")[0])
    try:
        with own_work():
            if callable(found := resolve_name(adapter if ":" in adapter else f"{adapter}:")):
                found()
    except Exception as error:
        raise UsageError(
            f"the adapter {adapter} for {library} failed with {type(error).__name__}: {error}. Update or remove the "
            "package that it belongs to"
        ) from error
    finally:
        _loading.pop()
        forget_all()

"""The registry of adapters, which tell taskgraph how to save objects that its general rules cannot handle.

An `Adapter` describes the instances of one class, and `libraries` holds the settings that apply to whole libraries.
Both come from the program, from other packages, and from taskgraph's own adapter modules. This module also decides when
an adapter module is loaded.

Rule 1: the program's registrations take precedence over those of other packages, which take precedence over ours.
Rule 2: an adapter module is loaded once its library has been imported completely. It never imports another adapter
module.
"""

from __future__ import annotations

import gc
import sys
import types
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import field
from functools import partial
from pkgutil import iter_modules, resolve_name
from typing import Any, Protocol

from numpy.typing import NDArray

from taskgraph._native.state.objects import PerType, forget_all
from taskgraph.core.system.after_import import after_import
from taskgraph.core.system.origin import imported, own_work
from taskgraph.data_classes import NamedTuple, dataclass
from taskgraph.errors import UsageError
from taskgraph.state.registry.entry_points import entry_points_of
from taskgraph.state.registry.kind import Kind, Reduced

ENTRY_POINTS = "taskgraph.adapters"
"""The entry point group in which packages offer adapters. Each entry point is named after the module that it adapts."""

USE_STEPS = "To use the communicators of MPI or of a library, write `for step in tg.steps(n)` without tg.run"
"""The advice at the end of each error that rejects a program because of the communicator it uses."""


class Adapter(NamedTuple):
    """How the instances of a class are saved, restored and compared. All fields are optional.

    Attributes
    ----------
    kind, outside
        The `Kind` that restores an instance in place, and the one to use instead if the instance is reached from module
        level and not from the loop's variables.
    reduce
        Returns a ``__reduce__`` result for an instance that the loop has created, or None to use ordinary pickling. The
        second argument is True for a snapshot, and False for a result or a message.
    refuse
        If an instance cannot be saved, returns a description of it and a remedy. Otherwise returns None.
    named_state
        Returns the values that readers of a checkpoint get in place of an instance's attributes.
    digest, size
        For a tensor or a table: return a checksum of its data, and its size in bytes.
    growth
        Returns how many bytes an instance will gain in the next step, as a new optimizer does.
    shared
        Returns the objects that an instance keeps identical in all tasks, such as a replicated model's parameters. The
        arguments are the instance and all objects of the state.
    data_parts
        Returns the arrays and labels of a table, without copying them.
    arrays
        For a tensor: returns copies of its data as NumPy arrays.
    source
        For a compiled function that freezes the values of its global variables when it is compiled: returns the
        original Python function.
    lacks_position
        For an iterable with a `state_dict`: returns why a loop cannot resume from that state, or None if it can.
    covers
        Names of packages. Objects of these packages that are reachable from an instance count as part of the instance's
        saved state, and are not saved separately.
    is_whole
        Whether an instance is pickled with everything it refers to, and is not compared after a restart.
    by_attributes
        Whether an instance is restored in place by assigning its attributes, although its class has ``__setstate__``.
    is_constant
        Whether instances never change, so that a restore leaves those that the setup code has created as they are.
    is_given
        Whether the adapter alone defines an instance's state, as with `taskgraph.register`. No other code then inspects
        the instance or rejects it.
    in_graphs
        The `Kind` to use instead of the usual one in the state of a graph's task.
    renew
        For a handle that an epoch of a graph has made: returns a ``__reduce__`` result for a new one.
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
    in_graphs: Kind | None = None
    renew: Callable[[Any], Reduced] | None = None


class NormalForm(NamedTuple):
    """A form into which a library brings its objects when it merely uses them, such as sorted indices.

    That leaves an object equal, and so is no change. But it may affect the last bits of what is computed from it.

    Parameters
    ----------
    covers
        Returns whether the instances of a class have this form.
    of
        Returns the object if it is in that form, or else a copy that is. It does not change the object.
    apply
        Brings an object into that form in place.
    """

    covers: Callable[[type], bool]
    of: Callable[[Any], object]
    apply: Callable[[Any], object]


class Generators(Protocol):
    """A library's global random number generator."""

    def objects(self) -> dict[str, object]:
        """Return the objects through which the program can refer to the generator, by path."""

    def take(self) -> Any:
        """Return the state."""

    def restore(self, state: Any) -> None:
        """Set the state. It is None if the task had not used the library yet."""

    def is_seeded(self) -> bool:
        """Return whether the script has seeded the generator."""

    def seeded(self, seed: int) -> Any:
        """Return the state that the generator would have after being seeded with `seed`."""


class GeneratorsOfDevices(Protocol):
    """Optional further methods of `Generators`.

    They are for a library that has several generators, or whose saved state includes more than the generators.
    """

    def seed(self, seed: int) -> None:
        """Seed all generators."""

    def positions(self) -> dict[str, object]:
        """Return a value that changes with each draw, for each generator by its name."""

    def take_marking(self) -> bytes:
        """Return the state, and mark it in a way that affects no draw (`random_state.take_seeded`)."""


class ThreadGenerators(NamedTuple):
    """The arguments of a call of `taskgraph.adapters.register_thread_generators`."""

    memory: Callable[[], dict[str, Any]]
    seed: Callable[[bytes], None]


class Holding(Protocol):
    """Objects that a library holds for the program, such as open figures. Their paths begin with `label`."""

    label: str

    def take(self) -> Any:
        """Return the container in which the library currently keeps the objects."""

    def switch_to(self, container: Any) -> None:
        """Make the library use `container`, or a new container if the argument is None."""

    def objects(self) -> dict[Any, object]:
        """Return the objects, by their keys."""

    def restore(self, objects: Mapping[Any, Any]) -> None:
        """Replace the objects that the library holds by `objects`."""


class SharedMemory(Protocol):
    """Preserves, within one pickle, the memory that a library's tensors share with each other and with arrays."""

    def is_shared(self, array: NDArray[Any]) -> bool:
        """Return whether an array shares the memory of a tensor."""

    def reduce(self, value: Any, is_state: bool) -> Reduced | None:
        """Return a ``__reduce__`` result for a tensor or an array, or None for any other object."""


class Cursor(Protocol):
    """Saves a `taskgraph.steps` loop's position in an iterable, so that a resume does not fetch items again."""

    def place(self, items: Iterator[Any]) -> bytes:
        """Return the current position of the loop's iterator `items`."""

    def resume(self, step: int, place: bytes) -> Iterator[Any] | None:
        """Return an iterator that continues at the saved position `place`.

        Return None if the earlier items must be fetched again instead, after reporting that to the user.
        """


class OpenFile(NamedTuple):
    """A file that a library holds open.

    Attributes
    ----------
    flush
        Flushes the file for a snapshot, and returns what `reopen` needs. Raising `UsageError` postpones the snapshot.
    is_log
        Whether the file is only appended to, so that truncating it rolls it back.
    close, reopen
        Called before and after the file is rolled back. `reopen` gets the path that the file had at the snapshot, and
        the result of `flush` for that snapshot.
    needs_inode
        Whether the library cannot close the file, so that it must be rolled back in place.
    """

    path: str
    flush: Callable[[], object]
    is_log: bool = False
    close: Callable[[], object] | None = None
    reopen: Callable[[str, Any], object] | None = None
    needs_inode: bool = False


def instances_of(cls: type, *others: type) -> list[Any]:
    """Return all instances of some classes and of their subclasses. The classes must be written in Python."""
    classes = [cls, *others]
    for one in classes:
        classes += type.__subclasses__(one)
    return [one for one in gc.get_referrers(*classes) if type(one) in classes]


class Tracker(Protocol):
    """The open run of an experiment tracker or similar library."""

    def current(self) -> str | None:
        """Return the id of the run."""

    def leave(self) -> None:
        """Abandon the new run that the setup code has started after a restart. Files are rolled back afterwards."""

    def resume(self, run: str) -> None:
        """Continue the earlier run with the id `run`."""


@dataclass
class Libraries:
    """The settings that adapters make for whole libraries, as opposed to single classes.

    Attributes
    ----------
    adapted
        The packages whose adapters have been loaded.
    globals, on_global
        The registrations of `taskgraph.register_global`, by path, and the callbacks to run after each new registration.
    generators, holdings
        Global random generators, and the objects that libraries hold, each by the name under which checkpoints store
        it.
    thread_generators
        The thread-local random generators.
    shared_memory
        Functions that create a `SharedMemory`, given the arrays and tensors that the setup code recreates.
    in_place
        Packages whose compiled classes have a ``__setstate__`` that also works on an object that is already in use.
    compilers
        Packages whose closures hold only compiled code and caches, which the package can recreate.
    parts
        By class name, a function that returns the objects whose state is saved along with an instance.
    bars
        By prefix of a module name, whether the module is a progress bar, which only passes a loop's items through.
    open_files
        Functions that return the files that a library holds open for writing. Only for `taskgraph.steps`.
    trackers
        Experiment trackers, by the name under which checkpoints store them. Only for `taskgraph.steps`.
    cursors
        Functions that return a `Cursor` for the iterable of a loop that is about to begin, or None.
    layouts, shards
        By class name, how instances are distributed over the ranks (see `taskgraph.state.registry.layouts`).
    batchings
        Functions that return the `taskgraph.state.saving.position.Batching` of a data loader, or None.
    examples
        See `taskgraph.state.saving.for_adapters.register_examples`.
    on_disk
        Functions that return whether an object is a writable array in a file.
    uses_devices
        Functions that return whether this process computes on devices, which ranks cannot share.
    select_device
        The `select` argument of `register_devices`, by library.
    makers
        The full names of functions whose results never change, and are saved as the call that made them.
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
    examples: list[Callable[[Any], Iterable[Any]]] = field(default_factory=list)
    on_disk: list[Callable[[Any], bool]] = field(default_factory=list)
    uses_devices: list[Callable[[], bool]] = field(default_factory=list)
    select_device: dict[str, Callable[[int], Any]] = field(default_factory=dict)
    makers: list[str] = field(default_factory=list)
    normal_forms: list[NormalForm] = field(default_factory=list)


libraries = Libraries()


def normal_form_of(cls: type) -> NormalForm | None:
    """Return the `NormalForm` of a class's instances, if they have one."""
    return next((one for one in libraries.normal_forms if one.covers(cls)), None)


# ---- classes ----


_rules: list[tuple[str | Callable[[type], bool], Adapter]] = []
_rules_of_steps: list[tuple[str | Callable[[type], bool], Adapter]] = []
_is_for_steps = False
_of_program: dict[type | str, Adapter] = {}
_of_packages: dict[type | str, Adapter] = {}
_NONE = Adapter()


def adapt(classes: str | Callable[[type], bool], adapter: Adapter) -> None:
    """Add a built-in adapter. If several match a class, the one that was added first applies.

    `classes` is the name of a class, which also matches its subclasses, or a predicate on classes.
    """
    _rules.append((classes, adapter))
    forget_all()


def begin_steps() -> None:
    """Activate the adapters that are only for `taskgraph.steps`, and give them precedence over other declarations.

    They may rely on all ranks running the setup code together after a failure, which holds only for `taskgraph.steps`.
    """
    global _is_for_steps
    _is_for_steps = True
    forget_all()
    for call in at_first_loop:
        call()


def is_for_steps() -> bool:
    """Return whether this process has begun a loop over `taskgraph.steps`."""
    return _is_for_steps


at_first_loop: list[Callable[[], object]] = []
"""The callbacks that `begin_steps` runs."""


def when_steps_begin(call: Callable[[], object]) -> None:
    """Call a function when the first loop over `taskgraph.steps` begins, or now if it has begun."""
    if _is_for_steps:
        call()
    else:
        at_first_loop.append(call)


def give(cls: type | str, adapter: Adapter, *, steps_only: bool = False) -> None:
    """Add an adapter from `taskgraph.register`. It counts as the program's unless an adapter module is being loaded."""
    table = _of_packages if _loading else _of_program

    def add() -> None:
        table[cls] = adapter
        forget_all()

    if steps_only:
        when_steps_begin(add)
    else:
        add()


def add_rule(classes: str | Callable[[type], bool], adapter: Adapter, *, steps_only: bool, is_ours: bool) -> None:
    """Add an adapter from `taskgraph.adapters.declare`. Declarations from outside taskgraph take precedence."""
    rules = _rules_of_steps if steps_only else _rules
    rules.insert(len(rules) if is_ours else 0, (classes, adapter))
    forget_all()


protectors: dict[type | str, Callable[[Any, Any], object]] = {}
"""The ``protect=`` arguments of `taskgraph.register`, by class."""


def give_protector(cls: type | str, protect: Callable[[Any, Any], object]) -> None:
    """Add a function to `protectors`. An adapter module does not replace an existing one, such as the program's."""
    if not (_loading and cls in protectors):
        protectors[cls] = protect


def protector_of(cls: type) -> Callable[[Any, Any], object] | None:
    """Return the ``protect=`` function that `taskgraph.protect` calls for instances of `cls`, or None."""
    load_adapters()
    return next((one for base in cls.__mro__ for key, one in protectors.items() if _is(base, key)), None)


def given(cls: type | str) -> Adapter | None:
    """Return the adapter that was registered for exactly this class or name, ignoring base classes."""
    return _of_program.get(cls) or _of_packages.get(cls)


def registered_by_program(cls: type) -> type | None:
    """Return `cls` or its nearest base class that the program itself has registered, or None."""
    return next((base for base in cls.__mro__ for key in _of_program if _is(base, key)), None)


def parts_saved_with(value: object) -> list[object]:
    """Return the objects whose state the adapter of `value` saves along with `value` itself."""
    finders = (find for key, find in libraries.parts.items() if any(_is(base, key) for base in type(value).__mro__))
    return [part for find in finders for part in find(value)]


def of_class(table: Mapping[str, Any]) -> PerType[list[Any]]:
    """Return a cached function that lists the values in `table` for a class and its bases. The keys are class names."""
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
    for key, adapter in (_rules_of_steps if _is_for_steps else []) + _rules:
        if any(_is(base, key) for base in cls.__mro__) if isinstance(key, str) else key(cls):
            return adapter
    return _NONE


adapter_of = PerType(_adapter_of)
"""Returns the adapter of a class. For most classes, that is an empty `Adapter`."""


@PerType
def is_handle_class(cls: type) -> bool:
    """Return whether an adapter has declared that the instances of a class are handles, which no snapshot stores."""
    rules = (
        key for key, adapter in _rules_of_steps if adapter.kind and adapter.kind.is_given and adapter.kind.is_fixed
    )
    return any(any(_is(base, key) for base in cls.__mro__) if isinstance(key, str) else key(cls) for key in rules)


def within(package: str) -> Callable[[type], bool]:
    """Return a predicate that is true for classes defined in the modules of a package."""
    return lambda cls: str(cls.__module__).startswith(f"{package}.")


def is_of_bar(module: object) -> bool:
    """Return whether the module with this name is a progress bar. The longest prefix in `Libraries.bars` decides."""
    start = max(filter(str(module).startswith, libraries.bars), key=len, default=None)
    return start is not None and libraries.bars[start]


# ---- single objects ----

SCRATCH_OBJECTS: dict[int, object] = {}
"""The objects that were passed to `taskgraph.scratch`, by id.

Each value is a weak reference that removes the entry when the object is freed. If the type does not support weak
references, the value is the object itself, so that its id cannot be reused.
"""


def mark_as_scratch(value: object) -> None:
    """Add an object to `SCRATCH_OBJECTS`, and drop the objects that only this table keeps alive."""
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
"""The reference count that `_references` returns for an object that only its table refers to."""

# ---- loading ----

_offers: list[tuple[str, str]] = []
_loading: list[str] = []
_num_modules = -1


def offer(library: str, adapter: str) -> None:
    """Schedule an adapter to be loaded once `library` has been imported.

    `adapter` is the name of a module to import, or ``module:function`` for a function to call.
    """
    _offers.append((library, adapter))


def offer_package(name: str, path: Iterable[str]) -> None:
    """Offer each module of the package `name` as the adapter for the library with the same name as the module."""
    for module in iter_modules(path):
        offer(module.name, f"{name}.{module.name}")


def is_loading() -> bool:
    """Return whether an adapter module is being loaded, which means that the caller is not the program."""
    return bool(_loading)


def load_with(library: str) -> None:
    """Load our adapter for `library` as soon as the library is imported, instead of when an object first needs it."""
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
            _num_modules = 0  # the library is still being imported, so the next call must check again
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

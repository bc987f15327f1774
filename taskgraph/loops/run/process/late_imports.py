"""Give each task the effects of the modules that are first imported inside the function, or inside a step.

Python runs a module only once in each process. But each task expects to see the effects of the module when it imports
it, such as a new entry in a table of plugins. So the import functions are wrapped. The first import records what it has
changed outside the new modules, and these changes are repeated for every other task that imports the same module.

Each task also expects its own `comm` in a module that has ``from parallel import comm``. `imported_names.py` describes
how such statements are repeated.

An import in another thread overlaps with the running task, so not all that changes meanwhile is an effect of the
import. Within libraries, `ImportTrace` tells which changes are. The engine's own threads import nothing for a task, and
record nothing.
"""

from __future__ import annotations

import importlib
import sys
import threading
import types
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from importlib.util import resolve_name
from typing import Any, TypeVar

from taskgraph.core.system.once import shared_logger
from taskgraph.core.system.origin import is_of_program
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import UsageError
from taskgraph.ids import TaskId
from taskgraph.loops.run.process.imported_names import MISSING, ImportedName, imported_names
from taskgraph.loops.run.process.libraries.values import LibraryValues
from taskgraph.loops.run.process.private import PrivateValues
from taskgraph.loops.run.process.process_wide import ProcessWide
from taskgraph.state.registry import patches
from taskgraph.state.registry.adapter import load_adapters
from taskgraph.state.registry.attributes import is_found_by_name
from taskgraph.state.registry.patches import When

T = TypeVar("T")

log = shared_logger(__name__)

_ONCE = "Python runs a module only once for all tasks of a process, and not again after a failure"


class _Effects(NamedTuple):
    """What an import has changed outside the new modules.

    Attributes
    ----------
    modules
        The program's modules that the import has loaded.
    changes
        For each path, the contents before and after the import.
    is_doubtful
        Whether these may include changes that a task has made meanwhile.
    """

    modules: Sequence[str]
    changes: Mapping[str, tuple[Any, Any]]
    is_doubtful: bool


class LateImports:
    """Records the effects of imports during the job, and repeats them for each task that imports the same modules.

    Parameters
    ----------
    share
        Called with each new module of the program, before any task uses it, to register the module's variables.
    private, process_wide, libraries
        These hold each task's own state outside the function.

    Attributes
    ----------
    after_import
        A hook that is called after each import that has loaded new modules.
    repeats_names
        Whether ``from ... import`` statements are repeated, so that each task gets its own values of imported
        variables. It is set to False when resuming from a checkpoint that was written without such values.
    names
        The names of the modules imported during the job: the program's modules, and libraries that have settings.
    """

    def __init__(
        self,
        share: Callable[[types.ModuleType], None],
        private: PrivateValues,
        process_wide: ProcessWide,
        libraries: LibraryValues,
    ) -> None:
        self._comm_type: Any = None
        self.after_import: Callable[[], None] = lambda: None
        self.repeats_names = True
        self.names: list[str] = []
        self._share = share
        self._private, self._process_wide, self._libraries = private, process_wide, libraries
        self._known = set(sys.modules)
        # Modules that libraries have failed to import. A library may try again in each call, so these attempts skip
        # the slow step of recording all contents.
        self._tried: set[str] = set()
        self._effects: dict[str, _Effects] = {}
        self._of_libraries: set[str] = set()  # the libraries among these modules
        self._done: dict[TaskId | None, set[str]] = defaultdict(set)  # the modules whose effects a task has
        self._imports: dict[str, list[str | ImportedName]] = defaultdict(list)  # what each module imports, in order
        self._has_imported: dict[TaskId | None, set[str]] = defaultdict(set)
        self._of_thread = threading.local()
        self._of_thread.takes_turns = True

    def begin(self, task: TaskId, names: Iterable[str], comm_type: type) -> None:
        """Start to intercept imports. Call this when `task` starts or restarts its function.

        Parameters
        ----------
        names
            The modules that the task's snapshot lists, possibly from another process. They are imported now, so that
            their objects exist. The task sees their effects only once it imports them itself.
        comm_type
            The class of `comm`. It is used to reject a module that depends on the `comm` of one task.
        """
        self._comm_type, self._of_thread.takes_turns = comm_type, True
        self._done.pop(task, None)
        patches.wrap(When.JOB, "builtins.__import__", partial(self._noticing, _named_in_statement))
        patches.wrap(When.JOB, "importlib.import_module", partial(self._noticing, _named_in_call))
        for name in names:
            # The import may fail because it needs a value that the function has yet to assign. The function then
            # imports the module itself later.
            with suppress(Exception):
                importlib.import_module(name)
        self._done.pop(task, None)
        self._has_imported.pop(task, None)
        self._private.fill({})

    def imported_by(self, task: TaskId) -> tuple[str, ...] | None:
        """Return the modules in which `task` has its own values of imported variables, or None without `repeats_names`.

        A snapshot stores the result, for `restore`.
        """
        return tuple(sorted(self._has_imported[task])) if self.repeats_names else None

    def restore(self, task: TaskId, modules: Iterable[str]) -> None:
        """Record that a snapshot has restored the variables and effects of `modules`, so no import repeats them."""
        self._has_imported[task].update(modules)
        for name in self._has_imported[task] & self._effects.keys():
            self._done[task].update(self._effects[name].modules)

    def _noticing(self, named: Callable[..., list[str]], function: Callable[..., T]) -> Callable[..., T]:
        """Wrap the import function `function`. `named` maps its arguments to the modules that it may load."""

        def import_(*arguments: Any, **keywords: Any) -> T:
            if getattr(self._of_thread, "imports", False):  # a nested import: the outermost one records the effects
                found = function(*arguments, **keywords)
                for name in named(*arguments, **keywords) if self._of_libraries else ():
                    if name in self._of_libraries:
                        self._repeat_effects(name)
                frame = sys._getframe(1)
                is_module = frame.f_code.co_name == "<module>"
                if self.repeats_names and is_module and is_of_program(frame.f_globals.get("__name__")):
                    self._note_statement(frame, named(*arguments, **keywords), *arguments[3:4])
                return found
            is_plain = not (self._effects or keywords or any(arguments[3:5]))
            if is_plain and arguments[0] in self._known and arguments[0] in sys.modules:
                return function(*arguments)  # a fast path, since pickle makes such a call for each class
            takes_turns = getattr(self._of_thread, "takes_turns", False)
            if not takes_turns and threading.current_thread().name.startswith("taskgraph-"):
                return function(*arguments, **keywords)
            names, number = named(*arguments, **keywords), len(sys.modules)
            self._of_thread.imports = True
            before = None
            try:
                if any(_may_be_new(name) and name not in self._tried for name in names):
                    before = self._private.contents()
                with (
                    self._without_comm() if before is not None and self.repeats_names else nullcontext(),
                    nullcontext() if before is None or takes_turns else self._traced(names),
                ):
                    return function(*arguments, **keywords)
            finally:
                try:
                    if len(sys.modules) != number or any(map(self._is_unrecorded, names)):
                        self._record_import(self._private.contents() if before is None else before, takes_turns)
                    elif before is not None and not _is_by_program(*arguments[1:2]):
                        self._tried.update(names)
                finally:
                    self._of_thread.imports = False
                for name in names if self._effects else ():
                    self._repeat_effects(name)
                    self._repeat_imports(name)

        return import_

    def _traced(self, names: Iterable[str]) -> AbstractContextManager[None]:
        """Record the effects that importing `names` in this thread has on the private variables of libraries."""
        modules, changes = list(filter(_may_be_new, names)), dict[str, tuple[Any, Any]]()

        def note(frame: types.FrameType | None, path: str, before: Any, after: Any) -> None:
            changes[path] = changes.get(path, [before])[0], after
            while frame is not None:
                modules.extend([frame.f_globals.get("__name__", "")] if frame.f_code.co_name == "<module>" else [])
                frame = frame.f_back
            self._of_libraries.update(found := {one for one in modules if not is_of_program(one)})
            self._effects |= dict.fromkeys(found, _Effects(sorted(found), changes, is_doubtful=False))
            for of_tasks in self._done, self._has_imported:
                of_tasks[self._private.runs] |= found

        return self._libraries.traced(note)

    def _is_unrecorded(self, name: str) -> bool:
        """Return whether `name` is a library that was loaded without a record, as by a thread of the engine."""
        return name not in self._known and name in sys.modules and not is_of_program(name)

    @contextmanager
    def _without_comm(self) -> Iterator[None]:
        """Raise `UsageError` if the program uses `comm` during an import. Only its size is the same for all tasks."""

        def refuse(comm: object, name: str) -> Any:
            frame = sys._getframe(1)
            module = frame.f_globals.get("__name__")
            is_importing = getattr(self._of_thread, "imports", False)
            if is_importing and name[0] != "_" and name not in ("size", "Get_size") and is_of_program(module):
                raise UsageError(
                    f"comm.{name} is used in line {frame.f_lineno} of {module} during an import. {_ONCE}: move this "
                    "into a function that each task calls"
                )
            return object.__getattribute__(comm, name)

        self._comm_type.__getattribute__ = refuse
        try:
            yield
        finally:
            with suppress(AttributeError):  # a concurrent import in another thread has already removed the hook
                del self._comm_type.__getattribute__

    def _note_statement(self, frame: types.FrameType, modules: list[str], names: Sequence[str] | None = None) -> None:
        """Record an import statement that a module of the program executes in `frame`, so that it can be repeated.

        `modules` are the modules that the statement may load, and `names` are the names after ``from ... import``.
        """
        own = [name for name in modules if name in sys.modules and is_of_program(name)]
        for name in own:
            self._repeat_imports(name)
        imports = self._imports[frame.f_globals["__name__"]]
        self._has_imported[self._private.runs].add(frame.f_globals["__name__"])
        imports += own
        if names and modules[0] in own:
            imports += imported_names(frame, sys.modules[modules[0]], names)

    def _repeat_imports(self, module: str) -> None:
        """Repeat the import statements of `module` once per task, to give its variables the running task's values."""
        done = self._has_imported[self._private.runs]
        if package := module.rpartition(".")[0]:
            self._repeat_imports(package)
        if module in done or module not in self._imports:
            return
        done.add(module)
        for one in self._imports[module]:
            if isinstance(one, str):
                self._repeat_imports(one)
            else:
                one.repeat()

    def _imported_from_task(self, modules: Iterable[str]) -> list[ImportedName]:
        """Return the variables that the new `modules` have imported, and whose values the running task had assigned."""
        found: dict[tuple[int, str], ImportedName] = {}
        # The modules are in the order in which their imports finished, so a module follows those that it imports from.
        for module in modules:
            self._imports[module] = [one for one in self._imports[module] if isinstance(one, str) or one.is_bound]
            for one in self._imports[module]:
                if isinstance(one, str) or is_found_by_name(one.value):
                    continue
                first = self._private.variables_at_start(one.source)
                is_assigned = first is not None and first.get(one.name, MISSING) is not one.value
                if is_assigned or (id(vars(one.source)), one.name) in found:
                    found[id(one.variables), one.target] = one
        return list(found.values())

    def _share_modules(self, modules: Sequence[str]) -> None:
        """Register the variables of the new `modules`, so that each task gets its own values of them.

        Values that were imported from the running task are replaced by None during the registration. Otherwise they
        would become part of the initial contents, which every task starts with.
        """
        of_task, known = self._imported_from_task(modules), len(self._private.objects)
        for one in of_task:
            one.variables[one.target] = None
        for name in modules:
            self._share(sys.modules[name])
        for one in of_task:
            one.variables[one.target] = one.value
            if one.is_read and not isinstance(one.value, self._comm_type):
                log.warning(
                    "%s reads %s while it is imported, and a task has assigned %s.%s. %s: if tasks have different "
                    "values, read it within a function",
                    one.variables["__name__"], one.target, one.source.__name__, one.name, _ONCE,
                )  # fmt: skip
        for path, value in list(self._private.objects.items())[known:]:
            if self.repeats_names and isinstance(value, self._comm_type):
                raise UsageError(
                    f"{path} was assigned the comm of one task during an import. {_ONCE}: assign it in a function that "
                    "each task calls"
                )

    def _record_import(self, before: Mapping[str, Any], takes_turns: bool) -> None:
        """Register the newly imported modules and record their effects, given the contents `before` the import.

        `takes_turns` says whether this thread takes turns with the tasks, so that none of them has run meanwhile.
        """
        load_adapters()
        new = [name for name in list(sys.modules) if name not in self._known]
        self._known.update(new)
        self.names += self._process_wide.add_options(new)
        self.after_import()
        own = [name for name in new if is_of_program(name)]
        effects = self._private.changed_since(before)
        self._libraries.add_imported(new, effects if takes_turns else ())
        if not own:
            return
        of_program = () if takes_turns else self._private.of_program()
        is_doubtful = any(one.path in effects and one.value in self._private for one in of_program)
        self.names += own
        self._effects |= dict.fromkeys(own, found := _Effects(own, effects, is_doubtful))
        self._share_modules(own)
        self._enter(found)

    def _enter(self, effects: _Effects) -> None:
        """Note that the running task has the modules of `effects`, and give it the earlier ones that they import."""
        self._done[self._private.runs].update(effects.modules)
        for module in effects.modules:
            for one in module.rpartition(".")[0], *self._imports[module]:
                if isinstance(one, str):
                    self._repeat_effects(one)

    def _repeat_effects(self, name: str) -> None:
        """Repeat the recorded effects of importing the module `name` for the running task, once per task."""
        effects = self._effects.get(name)
        if effects is None or name in self._done[self._private.runs]:
            return
        if effects.is_doubtful:
            raise UsageError(
                f"global variables changed while another thread was importing {name}, and either the import or the "
                f"task may have changed them. {_ONCE}: import it at the top of the script, or in the function's own "
                "thread"
            )
        for path, change in effects.changes.items() if name in self._of_libraries else ():
            if not self._private.can_repeat(path, *change):
                raise UsageError(
                    f"both a task and the import of {name} in another thread have changed {path}. {_ONCE}: import it "
                    "at the top of the script"
                )
        self._enter(effects)
        for path, (before, after) in effects.changes.items():
            self._private.repeat(path, before, after)


def _named_in_statement(name: str, *arguments: Any, **keywords: Any) -> list[str]:
    """Return the modules that an ``import`` may load, given the arguments of ``__import__``."""
    given = dict(zip(("globals", "locals", "fromlist", "level"), arguments, strict=False)) | keywords
    package = (given.get("globals") or {}).get("__package__") or ""
    with suppress(ImportError):
        name = resolve_name("." * given.get("level", 0) + name, package)
    return [name, *(f"{name}.{one}" for one in given.get("fromlist") or ())]


def _named_in_call(name: str, package: str | None = None) -> list[str]:
    """Return the module that `importlib.import_module` loads for these arguments."""
    with suppress(ImportError):
        name = resolve_name(name, package)
    return [name]


def _is_by_program(names: object = None, *_: object) -> bool:
    """Return whether an import comes from the program. `names` are the importer's globals; if unknown, return True."""
    return not isinstance(names, dict) or is_of_program(names.get("__name__"))


def _may_be_new(name: str) -> bool:
    """Return whether importing `name` may load a module: it is neither a loaded module nor an attribute of one."""
    package, _, last = name.rpartition(".")
    return name not in sys.modules and last not in getattr(sys.modules.get(package), "__dict__", ())

"""The names that our classes and functions have in pickles. They name no module, so code may move.

Rule 1: a name in the first column never changes, and neither does what its class or function takes.
Rule 2: the last column never changes. Checkpoints of format 2 contain it.
"""

from __future__ import annotations

import functools
import importlib
import io
import pickle
import sys
from collections.abc import Sequence
from types import FunctionType
from typing import Any

from taskgraph.old_paths import current_name

TABLE: tuple[tuple[str, str, str], ...] = (
    # Calls that wait for a commit
    ("bound method", "core.tasks.on_commit._bind", "program.on_commit._bind"),
    ("nested function", "core.tasks.on_commit._make_function", "program.on_commit._make_function"),
    ("fill nested function", "core.tasks.on_commit._fill_function", "program.on_commit._fill_function"),
    ("function of a module", "core.tasks.on_commit._function_of", ""),
    ("piece of a log", "loops.run.logs.Piece", "loop.logs.Piece"),
    # The state of a task
    ("task state", "loops.resume.task_state.TaskState", "loop.task.TaskState"),
    ("mark", "loops.resume.marks.Mark", "loop.mark.Mark"),
    ("edit", "loops.resume.run_edit.Edit", ""),
    ("mark of outputs", "loops.outputs.files.OutputMark", ""),
    ("positions of files", "loops.outputs.held_files.Positions", ""),
    ("packed", "state.objects.packed.Packed", "loop.state.packed.Packed"),
    ("start", "state.saving.edits.Start", "loop.other_arguments.Start"),
    ("content of a file", "loops.run.sandbox.recording.Content", "loop.state.first_answers.Content"),
    ("settings", "state.objects.settings.Settings", "loop.state.settings.Settings"),
    ("cached result", "state.finding.cached_results.Result", "loop.state.cached_results.Result"),
    ("message", "_native.messaging.mailbox.TaskMessage", "_native.mailbox.TaskMessage"),
    ("placeholder", "_native.messaging.comm.Placeholder", "_native.comm.Placeholder"),
    ("view or absent", "graph.attributes.pickles.view_of", ""),
    ("fill made", "graph.attributes.pickles.fill_made", ""),
    ("context or channel", "graph.attributes.channels.kept", ""),
    ("call again", "state.registry.makers.call_again", ""),
    # What a program may have in its variables
    ("Comm", "loops.run.comm.communicator.Comm", "loop.comm.Comm"),
    ("Grid", "loops.run.comm.communicator.Grid", "loop.comm.Grid"),
    ("make comm", "loops.run.comm.communicator._same", "loop.comm._same"),
    ("NativeComm", "_native.messaging.comm.NativeComm", "_native.comm.NativeComm"),
    ("ProgramMethods", "loops.run.comm.methods.ProgramMethods", "loop.methods.ProgramMethods"),
    ("GridMethods", "loops.run.comm.grid.GridMethods", "loop.grid.GridMethods"),
    ("StepRange", "loops.run.comm.methods.StepRange", "loop.methods.StepRange"),
    ("Request", "loops.run.comm.requests.Request", "loop.requests.Request"),
    ("NativeRequest", "_native.messaging.comm.NativeRequest", "_native.comm.NativeRequest"),
    ("PersistentRequest", "loops.run.comm.requests.PersistentRequest", "loop.requests.PersistentRequest"),
    ("Message", "loops.run.comm.requests.Message", "loop.requests.Message"),
    ("Selection", "loops.run.comm.selections.Selection", "loop.selections.Selection"),
    ("LogFile", "loops.run.logs.LogFile", "loop.logs.LogFile"),
    ("NotKept", "loops.variables.by_name.NotKept", "loop.state.by_name.NotKept"),
    ("directory entry", "loops.run.sandbox.recording._Entry", "loop.state.first_answers._Entry"),
    ("directory entries", "loops.run.sandbox.recording._Entries", "loop.state.first_answers._Entries"),
    ("TaskgraphError", "errors.TaskgraphError", "errors.TaskgraphError"),
    ("UsageError", "errors.UsageError", "errors.UsageError"),
    ("GraphError", "errors.GraphError", "errors.GraphError"),
    # What makes objects of Python and NumPy again
    ("array", "state.objects.views.array_of", "loop.state.views._array"),
    ("view", "state.objects.views.view_in", "loop.state.views._view"),
    ("memoryview", "state.objects.views._memoryview", "loop.state.views._memoryview"),
    ("array of a subclass", "state.saving.pickling._of_subclass", "loop.state.pickling._of_subclass"),
    ("fill cell", "state.saving.pickling._fill_cell", "loop.state.pickling._fill_cell"),
    ("exception", "state.saving.pickling._exception", "loop.state.pickling._exception"),
    ("dead reference", "state.saving.pickling._dead_reference", "loop.state.pickling._dead_reference"),
    ("dead proxy", "state.saving.pickling._dead_proxy", "loop.state.pickling._dead_proxy"),
    ("code", "state.saving.pickling._code", "loop.state.pickling._code"),
    ("code of any Python", "core.tasks.stored_code.load_code", ""),
    ("code of an outline", "state.saving.pickling._code_of", ""),
    ("future", "state.saving.pickling._done", "loop.state.pickling._done"),
    ("bare object", "state.objects.whole._bare", "loop.state.whole._bare"),
    ("fill object", "state.objects.whole.fill_whole", "loop.state.whole.fill_whole"),
    ("fill instance", "_native.state.instances.fill_instance", ""),
    ("begin generator", "state.objects.generators._begin", "loop.state.suspended._begin"),
    ("ended generator", "state.objects.generators._ended", "loop.state.suspended._ended"),
    ("continue generator", "state.objects.generators.continue_at", "loop.state.suspended.continue_at"),
    ("position", "state.objects.iterators.Position", "loop.state.iterators.Position"),
    ("continued iterator", "state.objects.iterators._Continued", ""),
    ("iterator of itertools", "state.cpython.itertools_fields.iterator_of", ""),
    ("csv reader", "state.objects.files._reads_rows", "loop.state.files._reads_rows"),
    ("closed file", "state.objects.files._closed", "loop.state.files._closed"),
    ("open file", "state.objects.files._opened", "loop.state.files._opened"),
    ("file to write", "state.objects.reopened._unconnected", ""),
    ("text file to write", "state.objects.reopened._text", ""),
    ("csv writer", "state.objects.reopened._writes_rows", ""),
    ("constant", "state.objects.constants._constant", "loop.state.libraries.objects._constant"),
    ("left out", "state.finding.entries.LeftOut", ""),
    ("make registered", "state.saving.register._make", ""),
    ("hooks", "state.registry.kind.Hooks", "loop.state.tensor_hooks.Table"),
    ("checked copy", "state.registry.kind.Checked", "loop.state.tables.Table"),
    # What makes objects of libraries again
    ("tensor", "adapters.libraries.torch.tensors._tensor", "loop.state.tensors._tensor"),
    ("computed tensor", "adapters.libraries.torch.tensors._computed", "loop.state.tensors._computed"),
    ("memory of tensors", "adapters.libraries.torch.tensors._memory", "loop.state.tensors._memory"),
    ("array of a tensor", "adapters.libraries.torch.tensors._array", "loop.state.tensors._array"),
    ("set gradient", "adapters.libraries.torch.tensors.set_gradient", "loop.state.tensors.set_gradient"),
    ("refuse backward", "adapters.libraries.torch.tensors._raise", "loop.state.tensors._raise"),
    ("set hooks", "adapters.libraries.torch.tensors._complete", "loop.state.tensor_hooks._complete"),
    ("set attributes of a tensor", "adapters.libraries.torch.tensors._set_attributes", ""),
    ("restored allocation", "state.objects.devices.RestoredAllocation", ""),
    ("itself", "state.objects.devices.itself", ""),
    ("storage on a device", "adapters.libraries.torch.storages.DeviceStorage", ""),
    ("tensor on a device", "adapters.libraries.torch.storages.on_device", ""),
    ("distributed tensor", "adapters.libraries.torch.distributed._distributed", ""),
    ("batches", "adapters.libraries.torch.workers.Batches", ""),
    ("batches of a loader", "adapters.libraries.torch.workers._batches_of", ""),
    ("progress of batches", "adapters.libraries.torch.workers.EpochProgress", ""),
    ("sharded array", "adapters.libraries.jax._array", ""),
    ("device", "adapters.libraries.jax._device", ""),
    ("memory of CuPy", "adapters.libraries.cupy.CupyMemory", ""),
    ("array of CuPy", "adapters.libraries.cupy._view", ""),
    ("bare table", "adapters.libraries.pandas._bare", "loop.state.tables._bare"),
    ("fill table", "adapters.libraries.pandas._fill", "loop.state.tables._fill"),
    ("expression", "adapters.libraries.sympy._expression", "loop.state.libraries.objects._expression"),
    ("geometry", "adapters.libraries.shapely._geometry", "loop.state.libraries.objects._geometry"),
)
"""For each name: where the object is in the package, and where it was in format 2, if that had it."""

THIRD_GENERATOR = "torch"
"""The library whose random state format 2 has behind those of Python and NumPy."""

_PACKAGE = "taskgraph."
_PLACES = {name: place for name, place, _ in TABLE}
_NAMES = {place: name for name, place, _ in TABLE}
_NAMES_OF_FORMAT_2 = {old: name for name, _, old in TABLE if old}

_REPLACED_IN_FORMAT_2 = {
    "loop.state.side_effects._open": ("builtins", "open"),
    "loop.state.side_effects._open_descriptor": ("os", "open"),
    "loop.state.side_effects._connect": ("sqlite3", "connect"),
    "loop.state.side_effects._rmtree": ("shutil", "rmtree"),
    "loop.state.exit_handlers.register": ("atexit", "register"),
    **{f"loop.state.side_effects._{name}": ("os", name) for name in ("truncate", "symlink", "link", "mkdir", "remove")},
    **{f"loop.state.first_answers._{name}": ("os", name) for name in ("listdir", "scandir", "mkdir")},
}
"""Format 2 has our functions where a program has held those that they replace, as after ``opener = open``."""


def reduce_ours(value: Any) -> tuple[Any, ...] | None:
    """Return how a pickle names a class, a function or a method of the table. None: it is something else.

    The pickler has to replace `find` by a persistent id.
    """
    if not isinstance(value, type | FunctionType) and type(value).__name__ != "cython_function_or_method":
        return None
    module = getattr(value, "__module__", None)
    if not isinstance(module, str) or not module.startswith(_PACKAGE):
        return None
    first, dot, rest = value.__qualname__.partition(".")
    name = _NAMES.get(f"{module.removeprefix(_PACKAGE)}.{first}")
    return None if name is None or "<" in rest else (find, (name + dot + rest,))


def find(name: str) -> Any:
    """Return the class, function or method that has a name.

    Raises
    ------
    pickle.UnpicklingError
        This version does not know the name.
    """
    first, *rest = name.split(".")
    if first not in _PLACES:
        raise pickle.UnpicklingError(f"{name!r} was saved by a later version of taskgraph: use that version")
    module, _, own = (_PACKAGE + _PLACES[first]).rpartition(".")
    return functools.reduce(getattr, (own, *rest), sys.modules.get(module) or importlib.import_module(module))


class Unpickler(pickle.Unpickler):
    """Also finds what earlier releases have named by a module that has moved since."""

    def find_class(self, module: str, name: str) -> Any:
        """Return a class or a function, given where it was."""
        if module.startswith(_PACKAGE):
            first, dot, rest = name.partition(".")
            old = f"{module.removeprefix(_PACKAGE)}.{first}"
            if old in _NAMES_OF_FORMAT_2:
                return find(_NAMES_OF_FORMAT_2[old] + dot + rest)
            module, name = _REPLACED_IN_FORMAT_2.get(old, (module, name))
        try:
            return super().find_class(module, name)
        except ModuleNotFoundError:
            if not module.startswith(_PACKAGE):
                raise
        return super().find_class(current_name(module), name)


def load_stored(data: Any, buffers: Sequence[Any] = ()) -> Any:
    """Do as `pickle.loads` for bytes that an earlier release may have written."""
    try:
        return pickle.loads(data, buffers=buffers)
    except ModuleNotFoundError as error:
        if not str(error.name).startswith(_PACKAGE):
            raise
    return Unpickler(io.BytesIO(data), buffers=buffers).load()


def is_at_module_level(value: Any) -> bool:
    """Tell whether a class or function is found by its name. Every process has run the same modules."""
    found: Any = sys.modules.get(value.__module__)
    for name in value.__qualname__.split("."):
        found = getattr(found, name, None)
    return found is value

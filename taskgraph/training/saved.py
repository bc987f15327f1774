"""Save, restore and compare the replicated state of a trainer.

Snapshots contain the user's whole objects, so whatever an update does to them survives. Replicas are compared only by
what PyTorch calls their state, since each process has its own temporaries and caches of ``forward``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any, NoReturn

import torch

from taskgraph.core.replicas import copy_of_part
from taskgraph.core.tasks.framework import ObjectParts, ReplicatedState, Stored
from taskgraph.core.tasks.task import Task
from taskgraph.errors import TaskgraphError, UsageError
from taskgraph.graph.objects import ObjectState, comparable_digests
from taskgraph.ids import Epoch, ReplicatedId, TaskId
from taskgraph.state.finding.entries import Missing, Shortcuts, Slot, entries_of
from taskgraph.state.finding.kept_alive import KeptAlive
from taskgraph.state.finding.walk import Unkeepable
from taskgraph.state.probes.opaque import opaque_among
from taskgraph.state.registry.gaps import Gap
from taskgraph.state.saving.pickling import NO_TASK
from taskgraph.state.saving.snapshot import Found, SavedState
from taskgraph.training.parameters import modules_of
from taskgraph.training.process import TrainingProcess
from taskgraph.training.set_aside import set_aside
from taskgraph.training.training import Training


class _Objects(ObjectState):
    """The objects of a training. Each module and tensor is a root, so its path does not depend on the optimizer.

    A module that a compiler has generated cannot be filled in place. Only its tensors and its mode are saved.
    """

    def __init__(self, training: Training, trainer: object) -> None:
        self._training, self._trainer = training, trainer
        modules = modules_of(training.recipe)
        self._generated = {name: module for name, module in modules.items() if _is_generated(module)}
        self._modes = dict.fromkeys(self._generated, True)
        others = {name: one for name, one in training.recipe.saved_objects().items() if name not in modules}
        own = {"progress": training.progress, "parameters": training.parameters.by_name, "modes": self._modes}
        roots = training.parameters.by_name | training.buffers.of_model() | modules | others | own
        roots |= _hooks_of(modules | others)
        roots = {name: one for name, one in roots.items() if name not in self._generated}
        super().__init__(NO_TASK, None, roots)
        self._kept_alive = KeptAlive({path: one for path, (one, _) in self.found.items()}, self._leave_out)

    def _find(self, roots: Mapping[str, object]) -> Found:
        by_name = self._generated | {"trainer": self._trainer}
        self.outside.objects.update(by_name)
        self._leave_out += tuple({type(value) for value in by_name.values()})
        return super()._find(roots)

    def _readable(self, variables: Mapping[str, object], outside: object) -> dict[str, object]:
        recipe = self._training.recipe
        optimizer, schedule = (_one_or_list(objects) for objects in (recipe.optimizers, recipe.schedules))
        training = SimpleNamespace(model=recipe.model, optimizer=optimizer, schedule=schedule)
        training.state, training.metrics = SimpleNamespace(**recipe.state), self._training.progress.metrics
        return {"training": training}

    def _fingerprint(self, variables: Mapping[str, object], hashed: object = ()) -> dict[str, int]:
        """Return no checksums: `taskgraph.training.settings` compares a checkpoint with the script."""
        return {}

    def sizes(self) -> dict[str, int]:
        return {"training": sum(super().sizes().values())}

    def save(self, *, is_readable: bool) -> ObjectParts:
        if (path := self._kept_alive.first(self._variables)) is not None:
            raise Unkeepable(
                path,
                "dropped by a step, but stays alive because a restart needs it, so its weak references and its "
                "finalizer would not see it end: create it in the first step",
            )
        self._modes.update((name, module.training) for name, module in self._generated.items())
        return self.to_parts(frozenset(), is_readable=is_readable)

    def apply(self, saved: SavedState) -> None:
        super().apply(saved)
        for name, module in self._generated.items():
            module.training = self._modes.get(name, module.training)


def _hooks_of(objects: Mapping[str, Any]) -> Iterator[tuple[str, object]]:
    """Yield the hooks of modules and optimizers by position. Their keys count all hooks that the process has made."""
    for name, value in objects.items():
        for key, table in vars(value).items() if isinstance(value, torch.nn.Module | torch.optim.Optimizer) else ():
            if key.endswith("_hooks") and isinstance(table, dict):
                yield from ((f"{name}.{key}[#{at}]", hook) for at, hook in enumerate(table.values()))


def _is_generated(module: Any) -> bool:
    return isinstance(module, torch.jit.ScriptModule | torch.fx.GraphModule) or "_orig_mod" in module._modules


def _one_or_list(objects: Sequence[object]) -> object:
    return objects[0] if len(objects) == 1 else list(objects) or None


class SavedTraining(ReplicatedState):
    """The replica of one process. The objects are the user's and cannot be built again, so it lasts as long as the job.

    Attributes
    ----------
    is_restored
        Whether a task has restored it in this generation.
    """

    can_roll_back = True

    def __init__(self, process: TrainingProcess, trainer: object, *, is_readable: bool) -> None:
        self.id, self.value = ReplicatedId("training", range(process.recipe.tasks)), process.training
        self._process, self._training, self._is_readable = process, process.training, is_readable
        with _explained():
            self._objects = _Objects(process.training, trainer)
        self.is_restored, self._is_untouched = False, True
        self._start: Sequence[Stored] | None = None
        self.saved: ObjectParts | None = None
        self.last_update: tuple[Epoch, int] | None = None

    def add_task(self, task_id: TaskId, task: Task) -> None:
        """Do nothing: no update replaces the object that a task refers to."""

    def discard(self) -> None:
        """Do nothing: `before_step` undoes the updates if the job starts over."""

    def adopt(self, kept: Collection[TaskId]) -> None:
        """Enter a generation."""
        self.is_restored, self.last_update = False, None
        self._process.reset()

    def before_step(self, step: int) -> None:
        """Keep a copy of the initial state, or go back to it. The engine has no snapshot of that."""
        if step or self.is_restored:
            return
        if self._is_untouched:
            with _explained():
                self._start = set_aside(self._objects.save(is_readable=False).parts)
        elif self._start is None:
            raise TaskgraphError("the job has to start over, but its initial weights are gone: run the program again")
        else:
            self.load(self._start)
        self.is_restored, self._is_untouched = True, False

    def forget_start(self) -> None:
        """Free the copy of the initial state."""
        self._start = None

    def gaps(self) -> Iterator[Gap]:
        """Yield the objects that a restore would not bring back."""
        yield from opaque_among(self._objects.found)

    def digests(self) -> dict[str, int]:
        """Return a checksum of each value that has to be equal in all processes, by path."""
        training, parameters = self._training, self._training.parameters
        roots = parameters.by_name | training.buffers.of_model()
        for name, (optimizer, _) in parameters.owners.items():
            if state := optimizer.state.get(parameters.by_name[name]):
                roots[f"the optimizer's state of {name}"] = state
        for name, value in training.recipe.saved_objects().items():
            if isinstance(value, torch.optim.Optimizer):
                roots[f"{name}.param_groups"] = [group | {"params": None} for group in value.param_groups]
            else:
                roots[name] = value
        closed = torch.nn.Module, torch.optim.Optimizer, *self._objects._leave_out
        shortcuts = Shortcuts(summary=lambda value: 0 if isinstance(value, closed) or callable(value) else None)
        return comparable_digests(entries_of([Slot(*root) for root in roots.items()], {}, shortcuts=shortcuts))

    def sizes(self) -> dict[str, int]:
        """Return each task's share of the size that the state had when it was last saved."""
        return {"training": sum(self._objects.last_sizes.values()) // len(self.id.group)}

    def save(self) -> ObjectParts:
        """Return the state. All tasks get the same parts until the next update, so these are stored once."""
        if self.saved is None:
            with _explained():
                saved = self._objects.save(is_readable=self._is_readable)
            self.saved = saved._replace(shared=range(len(saved.parts)))
        return self.saved

    def copy(self) -> list[bytearray]:
        """Return a copy of the state, for `load`."""
        with _explained():
            return [copy_of_part(part) for part in self._objects.save(is_readable=False).parts]

    def load(self, parts: Sequence[Stored]) -> None:
        """Restore the objects from the snapshot of a task, unless that of another task has done so."""
        if not self.is_restored:
            with self.restoring():
                self.apply(self._objects.load(self._objects.packed(parts), _refuse_missing))

    def read(self, parts: Sequence[Stored]) -> SavedState:
        """Unpickle the state of a checkpoint. An object that the script no longer makes is `Missing` in it."""
        return self._objects.load(self._objects.packed(parts), Missing)

    def apply(self, state: SavedState) -> None:
        """Fill the objects in place."""
        self._objects.apply(state)

    @contextmanager
    def restoring(self) -> Iterator[None]:
        """Let the caller overwrite the objects."""
        self.saved, self._is_untouched = None, False
        with _explained():
            yield
        self._training.refresh(is_restored=True)
        self.is_restored = True


def _refuse_missing(path: str) -> NoReturn:
    raise Unkeepable(path, "in the saved state, but not in this process: every rank must create the same objects")


@contextmanager
def _explained() -> Iterator[None]:
    try:
        yield
    except Unkeepable as error:
        raise UsageError(f"the trainer cannot save or restore its objects: {error}") from error

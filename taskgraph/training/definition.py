"""One run of a trainer, as the engine sees it: a graph with its own audit, and its own way to read checkpoints."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakKeyDictionary

from torch.utils.data import Subset

from taskgraph.core.checkpoints.beginning import TaskDifferences
from taskgraph.core.definition import Audit, Encoded, JoinedRanks, ReplayRecorder, UserCode
from taskgraph.core.engine.site import conclude
from taskgraph.core.protocol.paths import differing
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.stored.same_name import identity_of
from taskgraph.core.tasks.framework import Framework, ReplicatedState
from taskgraph.core.tasks.task import Task
from taskgraph.graph.base_definition import GraphDefinition
from taskgraph.graph.base_job import GraphJob
from taskgraph.ids import Epoch, ReplicatedId, TaskId
from taskgraph.state.finding.digest import checksum
from taskgraph.state.objects import seeds
from taskgraph.state.registry import own_device
from taskgraph.state.registry.adapter import load_adapters
from taskgraph.training.audit import TrainerAudit
from taskgraph.training.buffers import digests_of
from taskgraph.training.environment import advice_on_devices, advice_on_modes, device_use
from taskgraph.training.handover import Handover
from taskgraph.training.holders import STORED_VERSIONS, digest_of
from taskgraph.training.learner import Learner
from taskgraph.training.objective import Objective
from taskgraph.training.process import TrainingProcess
from taskgraph.training.resuming import Resumer, TrialStart, beginning_in
from taskgraph.training.saved import SavedTraining
from taskgraph.training.settings import ScriptSettings

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

log = logging.getLogger(__name__)


class _Attempt(NamedTuple):
    """The place and the name of a job, and how it began."""

    job: object
    began: dict[str, int]
    objective: Objective | None


_NO_DIFFERENCE = "steps", "workers", "shard_optimizer", "check_loss"
"""The arguments that leave the steps so far as they were."""
_SETTING = "the setting "
"""Precedes the keys of single settings, which only serve to name a difference."""
_BUFFERS = "its buffers"
_LENGTHS = "lengths outside the model"
"""`Objective` covers those of the model, which may hold all options of the script, and reads few of them."""
_interrupted = WeakKeyDictionary[Any, _Attempt]()
"""The jobs that have not finished, by their first optimizer."""


class TrainerDefinition(GraphDefinition):
    """Takes the user's objects as they are now."""

    def __init__(self, trainer: GraphJob, process: TrainingProcess) -> None:
        load_adapters()
        training, config = process.training, trainer._config
        if training.parameters.device.type != "cpu":
            own_device.adopt("torch", training.parameters.device.index or 0)
        settings = ScriptSettings(training, trainer)
        training.progress.settings = settings.recorded
        self._process = process
        self._saved = SavedTraining(process, trainer, is_readable=config.checkpoint is not None)
        self._audit = TrainerAudit(process, self._saved, trainer)
        self._handover = Handover(process, self._saved)
        self._resumer = Resumer(training, self._saved, settings)
        super().__init__(trainer, self._build_learner)
        needs = replace(config.needs, takes_other_task_count="if changed", continues_own=False)
        self.config = replace(config, needs=needs)

        self._settings = settings
        self._began: dict[str, int] = {}
        self._objective: Objective | None = None
        attempt = _interrupted.get(process.recipe.optimizers[0])
        if attempt and attempt.job == identity_of(config):  # with half-trained objects, whose changes are no edits
            self._began, self._objective, self._resumer.applies_edits = attempt.began, attempt.objective, False
        elif config.checkpoint is not None or config.supervised is not None:
            weights = [digest_of(training.parameters.by_name, version=one) for one in STORED_VERSIONS]
            buffers = [checksum(sorted(digests_of(training.buffers.of_model(), at).items())) for at in STORED_VERSIONS]
            self._began = TrialStart(weights[0], *settings.digests())._asdict() | {_BUFFERS: buffers[0]}
            self._began[_LENGTHS] = settings.digests(without="model")[1]
            self._began |= {_SETTING + path: digest for path, digest in settings.of_optimizers().items()}
            self._objective = Objective(process.recipe, trainer, weights, buffers)
            self._began |= self._objective.digests()

    def _build_learner(self, task_id: TaskId) -> Learner:
        return Learner(self._process, self._saved, self._audit, self._handover)

    def user_code(self) -> UserCode:
        """Return the functions, the data and the settings. `Objective` describes the objects that are restored."""
        recipe = self._process.recipe
        roots = vars(recipe) | {"batches": repr(replace(recipe.batches, sampler=None)), "the model": type(recipe.model)}
        roots = {name: one for name, one in roots.items() if name not in _NO_DIFFERENCE}
        for name in "data", "eval_data":
            # A library's object is compared as a whole, with all options of the script that the dataset in it holds.
            while isinstance(subset := roots[name], Subset) and type(subset).__module__ == Subset.__module__:
                roots |= {name: "a Subset", f"{name}.indices": subset.indices, f"{name}.dataset": subset.dataset}
                name += ".dataset"
        # As with any namespace, its attributes count only if the code mentions them.
        roots["the trainer"] = SimpleNamespace(steps=recipe.steps)
        restored = [*recipe.saved_objects().values(), *recipe.model.parameters()]
        return UserCode(roots, restored, is_unseeded=seeds.may_have_drawn())

    def agree(self, communicator: Intracomm | None) -> None:
        """Choose among the checkpoints of the job's name, and print what the user should know before the start."""
        self._process.tasks_cooperate = True  # a replay does not get here
        advice = conclude(communicator, device_use(self._process.training.parameters.device), advice_on_devices)
        if communicator is None or communicator.rank == 0:
            for text in advice + advice_on_modes(self._process.recipe.model) + self._handover.advice():
                log.warning("%s", text)
        if (stored := self._job._stored) is not None:
            share = slice(1 if communicator is None or communicator.rank == 0 else 0)
            self.config = stored.number.choose(partial(conclude, communicator), self._compare, share)
            self._resumer.is_edited = stored.number.is_edited
            attempt = _Attempt(identity_of(self._job._config), self._began, self._objective)
            _interrupted[self._process.recipe.optimizers[0]] = attempt

    def _compare(self, task: TaskId, saved: Mapping[str, int], counts_noise: bool) -> TaskDifferences:
        own, began = beginning_in(self._began), beginning_in(saved)
        if own is None or began is None or self._objective is None:
            return TaskDifferences()
        parts = [f"its {part}" for part in self._objective.differences(saved)]
        lengths = _LENGTHS if _LENGTHS in saved else "lengths"
        released = self._settings.digests(without="model" if lengths == _LENGTHS else None, as_released=True)
        if (began.rates, saved[lengths]) not in ((own.rates, self._began[lengths]), released):
            named = [key for key in differing(saved, self._began, only_common=True) if key.startswith(_SETTING)]
            parts += named or ["a setting of its model or its state"]
        drawn = ["its first weights"] if began.weights not in self._objective.weights else []
        drawn += [_BUFFERS] if saved.get(_BUFFERS, self._began[_BUFFERS]) not in self._objective.buffers else []
        return TaskDifferences(tuple(parts), tuple(drawn))

    def joined(self, ranks: JoinedRanks) -> None:
        """Take note of the other ranks."""
        self._process.directory, self._process.heap.local_ranks = ranks.directory, len(ranks.local)
        self._handover.ranks, self._handover.local_ranks = ranks.communicator.size, len(ranks.local)

    def audit(self) -> Audit:
        """Return the audit of the user's functions."""
        return self._audit

    def recorder(self) -> ReplayRecorder:
        """Return what records replays."""
        self._process.tasks_cooperate = False
        return super().recorder()

    def wrap(self, task_id: TaskId, task: Task) -> Task:
        """Return the task itself. It seeds the generators only for the user's code."""
        return task

    def replicate(self, replicated: ReplicatedId, build: Callable[[], object]) -> ReplicatedState:
        """Return the state of this process."""
        self._saved.adopt(())
        return self._saved

    def replica_of(self, task: Task, framework: Framework) -> Replica:
        """Return a new task with its protected state."""
        replica = super().replica_of(task, framework)
        replica.began = self._began
        replica.read_checkpoint = self._resumer.restore
        return replica

    def locate(self, boundary: Epoch) -> str:
        """Say which step comes next at a boundary."""
        return f"step {boundary}"

    def accepts_results(self, size: int, free: int) -> bool:
        """Accept any size, since the driver cannot go on without its optimizer."""
        return True

    def take_results(self, results: Mapping[TaskId, Encoded], *, is_main: bool, refusal: str = "") -> None:
        """Complete the user's objects."""
        assert not refusal, "a trainer insists on its results"
        _interrupted.pop(self._process.recipe.optimizers[0], None)
        codec = self.codec()
        self._handover.finish((codec.decode(frames) for _, frames in sorted(results.items())), is_main=is_main)
        super().take_results({task: [] for task in results}, is_main=is_main)

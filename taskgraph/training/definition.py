"""One run of a trainer, as the engine sees it: a graph with its own audit, and its own way to read checkpoints."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakKeyDictionary

from taskgraph.core.checkpoints.beginning import POSITION, TaskDifferences
from taskgraph.core.definition import Audit, Encoded, JoinedRanks, ReplayRecorder, UserCode
from taskgraph.core.engine.site import conclude
from taskgraph.core.protocol.paths import differing
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.stored.after_job import PROGRAM_END
from taskgraph.core.stored.same_name import JobNumber, identity_of
from taskgraph.core.stored.trials import SavedTrial, TrialStart, choose_trial
from taskgraph.core.stored.wording import why_trial_is_kept
from taskgraph.core.tasks.framework import Framework, ReplicatedState
from taskgraph.core.tasks.task import Task
from taskgraph.graph.base_definition import GraphDefinition
from taskgraph.graph.job import Job
from taskgraph.ids import Epoch, ReplicatedId, TaskId
from taskgraph.state import own_device
from taskgraph.state.adapter import load_adapters
from taskgraph.state.digest import checksum
from taskgraph.state.driver_values import DriverValues, reached_from
from taskgraph.training.audit import TrainerAudit
from taskgraph.training.environment import advice_on_devices, advice_on_hooks, advice_on_modes, device_use
from taskgraph.training.handover import Handover
from taskgraph.training.holders import digest_of
from taskgraph.training.learner import Learner
from taskgraph.training.loop_variables import variables_of_callers
from taskgraph.training.objective import CALLBACKS, Objective
from taskgraph.training.process import TrainingProcess
from taskgraph.training.resuming import Resumer, beginning_in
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


_started = defaultdict[object, list[int]](list)
"""The numbers of the trainers that this program has started, by their place and name."""
_interrupted = WeakKeyDictionary[Any, _Attempt]()
"""The jobs that have not finished, by their first optimizer."""


def _values_beside(process: TrainingProcess) -> DriverValues:
    """Return what keeps the script's values.

    The model, its optimizers and its schedules are the result of the job, and their parts only fit together as they
    were trained. So their tensors, and what the script reaches only through them, keep the restored values.
    """
    recipe, training = process.recipe, process.training
    results = [*recipe.model.modules(), *recipe.optimizers, *recipe.schedules]
    results += [*training.parameters.by_name.values(), *recipe.model.parameters(), *recipe.model.buffers()]
    return DriverValues(lambda: reached_from([*variables_of_callers(), *vars(recipe).values()], apart=results))


class TrainerDefinition(GraphDefinition):
    """Takes the user's objects as they are now."""

    def __init__(self, trainer: Job, process: TrainingProcess) -> None:
        load_adapters()
        training, config = process.training, trainer.config
        if training.parameters.device.type != "cpu":
            own_device.adopt("torch", training.parameters.device.index or 0)
        settings = ScriptSettings(training, trainer)
        training.progress.settings = settings.recorded
        self._process = process
        self._saved = SavedTraining(
            process, trainer, _values_beside(process), is_readable=config.checkpoint is not None
        )
        self._audit = TrainerAudit(process, self._saved, trainer, is_strict=bool(config.strict))
        self._handover = Handover(process, self._saved)
        self._resumer = Resumer(training, self._saved, settings)
        super().__init__(trainer, self._build_learner)
        needs = replace(config.needs, takes_other_task_count="if changed", applies_edits=True)
        self.config = replace(config, needs=needs)

        self._began: dict[str, int] = {}
        self._objective: Objective | None = None
        attempt = _interrupted.get(process.recipe.optimizers[0])
        if attempt and attempt.job == identity_of(config):  # with half-trained objects, whose changes are no edits
            self._began, self._objective, self._resumer.applies_edits = attempt.began, attempt.objective, False
        elif config.checkpoint is not None or config.supervised is not None:
            weights = digest_of(training.parameters.by_name)
            constants = checksum(repr(sorted(self._audit.constants().items())))
            self._began = TrialStart(weights, digest_of(process.recipe.data), constants, *settings.digests())._asdict()
            self._objective = Objective(process.recipe, trainer, weights)
            self._began |= self._objective.digests()

    def _values_of_driver(self, build: object) -> DriverValues:
        return self._saved.driver

    def _build_learner(self, task_id: TaskId) -> Learner:
        return Learner(self._process, self._saved, self._audit, self._handover)

    def user_code(self) -> UserCode:
        """Return the functions, the data and the settings. Finer rules tell trials apart (`trials`)."""
        recipe = self._process.recipe
        roots = vars(recipe) | {"batches": repr(replace(recipe.batches, sampler=None)), "the model": type(recipe.model)}
        return UserCode(roots, [*recipe.saved_objects().values(), *recipe.model.parameters()], has_parameters=False)

    def agree(self, communicator: Intracomm | None) -> None:
        """Choose among the checkpoints of the job's name, and print what the user should know before the start."""
        self._process.tasks_cooperate = True  # a replay does not get here
        advice = conclude(communicator, device_use(self._process.training.parameters.device), advice_on_devices)
        if communicator is None or communicator.rank == 0:
            model = self._process.recipe.model
            advice += advice_on_modes(model) + advice_on_hooks(model, self.config.num_tasks)
            for text in advice + self._handover.advice():
                log.warning("%s", text)
        if (stored := self._job._stored) is not None:
            number = stored.number
            used = _started[identity_of(self._job.config)]
            self._began[POSITION] = len(used) + 1
            used.append(conclude(communicator, None, lambda _: self._choose(number, used)))
            self.config = number.take(used[-1])
            attempt = _Attempt(identity_of(self._job.config), self._began, self._objective)
            _interrupted[self._process.recipe.optimizers[0]] = attempt

    def _choose(self, number: JobNumber, used: list[int]) -> int:
        own, objective, trials = beginning_in(self._began), self._objective, {}
        assert own is not None and objective is not None
        for one, job in number.stored_jobs().items():
            saved = number.beginning(one, job.manifest, 0)
            parts, began = objective.differences(saved), beginning_in(saved)
            number.with_tasks(job, TaskDifferences((*parts, *differing(own._asdict(), (began or own)._asdict()))))
            parts = [part for part in parts if job.is_finished or part != CALLBACKS]
            trials[one] = SavedTrial(job, began, saved.get(POSITION, one), parts, objective.has_same_item(saved))
        choice = choose_trial(own, len(used) + 1, trials, used, insists=self.config.resume in ("require", "changed"))
        if (kept := choice.kept) is not None:
            log.warning("%s", why_trial_is_kept(trials[kept], number.name(kept), number.name(choice.number)))
        return choice.number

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
        PROGRAM_END.unread = False  # every rank gets the trained model
        codec = self.codec()
        self._handover.finish((codec.decode(frames) for _, frames in sorted(results.items())), is_main=is_main)
        super().take_results({task: [] for task in results}, is_main=is_main)

"""The replicated state of a trainer: the user's objects, and how far they are trained."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

from taskgraph.training.buffers import Buffers
from taskgraph.training.layout import ParameterLayout
from taskgraph.training.parameters import Parameters, modules_of
from taskgraph.training.recipe import Recipe


@dataclass
class TrainingProgress:
    """What the trainer saves for itself. Checkpoints store these attributes by name.

    Attributes
    ----------
    step
        The number of finished steps.
    first_step
        The step at which the job was started, or was last resumed from a checkpoint.
    layout
        The fields of the `ParameterLayout` by which the tasks have cut their slices.
    batches_version
        See `BatchPlan.version`.
    replaced_buffers
        The buffers that the user's code has changed since the last micro-batch. Each task copies them from the model.
    has_learned
        Whether any step had a gradient.
    metrics
        The numbers that were logged last.
    settings
        The settings with which the script began (`taskgraph.training.settings`).
    """

    step: int = 0
    first_step: int = 0
    layout: tuple[Any, ...] = ()
    batches_version: int = 2
    replaced_buffers: tuple[str, ...] = ()
    has_learned: bool = False
    metrics: dict[str, float] = field(default_factory=dict)
    settings: str = ""


class Training:
    """The objects of a recipe, and what follows from them.

    Attributes
    ----------
    layout, batches
        Those of the next step.
    revision
        Changes whenever views of the parameters may have become stale.
    """

    def __init__(self, recipe: Recipe) -> None:
        self.recipe, self.progress = recipe, TrainingProgress()
        self.parameters = Parameters(recipe)
        self.revision = 0
        self.refresh(is_restored=True)

    def refresh(self, *, is_restored: bool = False) -> None:
        """Look at the objects again, after a restore or after the user's code has run in an update."""
        self.buffers = Buffers(modules_of(self.recipe))
        if self.parameters.refresh(is_forced=is_restored):
            earlier = ParameterLayout(*self.progress.layout)
            self.layout = self.parameters.layout({*earlier.dense, *earlier.sparse})
            self.batches = replace(self.recipe.batches, version=self.progress.batches_version)
            self.revision += 1

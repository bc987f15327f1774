"""The arguments of `Trainer`, once they are checked."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from taskgraph.training.batches import BatchPlan
from taskgraph.training.sampler import PassSampler


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """What to train, and how. `Trainer` describes the fields."""

    model: Any
    optimizers: Sequence[Any]
    schedules: Sequence[Any]
    state: Mapping[str, object]

    data: Any
    batches: BatchPlan
    sampler: PassSampler | None
    collate: Callable[[list[Any]], Any] | None
    workers: int

    loss: Callable[[Any, Any], Any]
    after_step: Callable[[Any], object] | None
    steps: int
    seed: int
    clip_norm: float | None
    autocast: Any
    shard_optimizer: bool | None
    deterministic: bool
    check_loss: bool

    eval_data: Any
    eval_every: int
    metrics: Callable[[Any, Any], Any]
    after_eval: Callable[[Any, dict[str, Any]], Any] | None

    @property
    def tasks(self) -> int:
        """The number of micro-batches in a step."""
        return self.batches.tasks

    def evaluates_after(self, steps: int) -> bool:
        """Return whether an evaluation follows when this many steps are finished."""
        return self.eval_data is not None and (steps % self.eval_every == 0 or steps == self.steps)

    def saved_objects(self) -> dict[str, Any]:
        """Return the user's objects that the trainer saves, by the names that they have in messages."""
        declared = {f"state[{name!r}]": value for name, value in self.state.items()}
        optimizers, schedules = _numbered("optimizer", self.optimizers), _numbered("schedule", self.schedules)
        return {"model": self.model} | optimizers | schedules | declared


def _numbered(name: str, objects: Sequence[Any]) -> dict[str, Any]:
    return {f"{name}[{at}]" if len(objects) > 1 else name: value for at, value in enumerate(objects)}

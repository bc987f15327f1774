"""Learning rate schedules on another number of ranks.

A script often computes the length of its schedule from the number of ranks. The position is then restored from the
checkpoint, while the length is the new one, and the two may no longer belong together.
"""

from __future__ import annotations

import copy
import math
import types
import warnings
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from taskgraph.adapters import Adjustment, RankChange, imported

_NOT_A_LENGTH = "optimizer", "base_lrs", "_last_lr", "_schedulers"


def layout_of_schedule(schedule: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the rules for any scheduler of PyTorch."""
    yield schedule, "schedule"
    if _is_lambda(schedule):
        yield schedule, Adjustment(lambda change: partial(_describe_jump, schedule, change), order=1)


def stepped_once_per_rank(schedule: Any) -> Adjustment:
    """Return the adjustment of a scheduler that is stepped once for each rank after a step of the optimizer."""
    return Adjustment(lambda change: partial(_recount, schedule, _detached(schedule), change))


def _describe_jump(schedule: Any, change: RankChange) -> str:
    """Return a note if the new function of a `LambdaLR` does not give the saved rate at the saved position."""
    if not change.is_restored(schedule, "last_epoch"):
        return ""
    for saved, base, function in zip(schedule.get_last_lr(), schedule.base_lrs, schedule.lr_lambdas, strict=False):
        rate = float(base * function(schedule.last_epoch))
        if not math.isclose(float(saved), rate, rel_tol=1e-6):
            return f"the learning rate jumps from {float(saved):.6g} to {rate:.6g}, since the schedule is different now"
    return ""


def _recount(schedule: Any, initial: Any, change: RankChange) -> str:
    """Move a schedule to the position that continues its learning rate, and return a note if that is another one.

    If the script multiplies its lengths by the number of ranks, the position has to be scaled too. If it takes them
    from a loader with a fixed batch per rank, they stay, and so must the position. The script does not say which, so
    both are tried. Where both give the same rate, as on a plateau, the position is scaled if the lengths have changed.
    """
    if not change.is_restored(schedule, "last_epoch"):
        return ""
    kept, scaled = schedule.last_epoch, round(schedule.last_epoch * change.new / change.old)
    saved = [
        float(rate) / _first_rate(group, change)
        for rate, group in zip(schedule.get_last_lr(), schedule.optimizer.param_groups, strict=True)
    ]
    trials = {position: _advanced(initial, position) for position in (kept, scaled)}
    errors = {position: _distance(trial, saved) for position, trial in trials.items()}
    if math.isclose(errors[kept], errors[scaled], abs_tol=1e-9):
        is_scaled = _has_other_lengths(schedule, change)
    else:
        is_scaled = errors[scaled] < errors[kept]
    if not is_scaled or scaled == kept:
        return ""
    if trials[scaled] is None:
        return f"it steps once per rank, and its position {kept} could not be converted: check the learning rate"
    schedule.load_state_dict(trials[scaled].state_dict() | {"_last_lr": schedule.get_last_lr()})
    return f"it steps once per rank, so its position was converted from {kept} to {scaled}"


def _first_rate(group: dict[str, Any], change: RankChange | None = None) -> float:
    """Return the rate that a group's current one is a fraction of. A script may scale it with the number of ranks."""
    old = change.old_initial(group, "initial_lr") if change and change.is_restored(group, "lr") else None
    return float(old or group.get("initial_lr") or 1)


def _distance(trial: Any, saved: list[float]) -> float:
    if trial is None:
        return math.inf
    rates = zip(trial.get_last_lr(), trial.optimizer.param_groups, saved, strict=True)
    return sum(abs(float(rate) / _first_rate(group) - wanted) for rate, group, wanted in rates)


def _advanced(initial: Any, position: int) -> Any:
    """Return a copy of a schedule at a position, or None if it cannot get there."""
    if initial is None or (position < initial.last_epoch and not _is_lambda(initial)):
        return None
    trial = _detached(initial)
    try:
        if _is_lambda(trial):  # the others compute each rate from the one before
            trial.last_epoch, trial._step_count = position - 1, position
        with warnings.catch_warnings(action="ignore"):  # that the optimizer has made no step
            for _ in range(position - trial.last_epoch):
                trial.step()
    except Exception:  # `OneCycleLR` refuses to pass its end, and the function of a `LambdaLR` may raise anything
        return None
    return trial


def _detached(schedule: Any) -> Any:
    """Return a copy of a schedule that changes no optimizer, or None if it cannot be copied."""
    memo: dict[int, Any] = {}
    groups = [{key: one for key, one in group.items() if key != "params"} for group in schedule.optimizer.param_groups]
    try:
        optimizer = types.SimpleNamespace(param_groups=copy.deepcopy(groups), step=None)
        for part in _parts(schedule):
            memo[id(part.optimizer)] = optimizer
            memo |= {id(function): function for function in _functions(part)}  # a method may lead to the model
        return copy.deepcopy(schedule, memo)
    except Exception:  # a subclass may have any attributes
        return None


def _has_other_lengths(schedule: Any, change: RankChange) -> bool:
    """Return whether the script has given a schedule other arguments, or its functions other global variables."""
    for part in _parts(schedule):
        places = [(part, name) for name in vars(part) if name not in _NOT_A_LENGTH]
        functions = [one for one in _functions(part) if isinstance(one, types.FunctionType)]
        places += [(function.__globals__, name) for function in functions for name in function.__code__.co_names]
        if any(change.is_redefined(holder, name) for holder, name in places):
            return True
    return False


def _parts(schedule: Any) -> Iterator[Any]:
    yield schedule
    for inner in getattr(schedule, "_schedulers", ()):
        yield from _parts(inner)


def _functions(schedule: Any) -> list[Callable[[int], float]]:
    return list(getattr(schedule, "lr_lambdas", ()))


def _is_lambda(schedule: Any) -> bool:
    return type(schedule).get_lr is imported("torch.optim.lr_scheduler.LambdaLR").get_lr

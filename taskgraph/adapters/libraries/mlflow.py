"""MLflow, for `taskgraph.steps`: a resumed job goes on in its first run, and logs no point of it twice.

Tested with 3.19.
"""

from __future__ import annotations

from functools import cache
from typing import Any

from taskgraph.adapters import declare, imported, register_tracker


class _ActiveRun:
    def __init__(self) -> None:
        self._left: Any = None

    def current(self) -> str | None:
        run = imported("mlflow").active_run()
        return None if run is None else str(run.info.run_id)

    def leave(self) -> None:
        if (run := self.current()) is not None:
            self._left = imported("mlflow").active_run()
            imported("mlflow").end_run("KILLED")
            imported("mlflow").delete_run(run)

    def resume(self, run: str) -> None:
        mlflow = imported("mlflow")
        if self.current() != run:
            active = mlflow.start_run(run_id=run)
            if self._left is not None:  # the program may have it in a variable
                vars(self._left).update(vars(active))
        _leave_out_repeats(mlflow.tracking._get_store(), run)


def _leave_out_repeats(store: Any, run: str) -> None:
    """Let a store skip the points that it has already. Those of a server cannot be taken back."""
    log_metric, log_batch = store.log_metric, store.log_batch

    @cache
    def logged(key: str) -> set[int]:
        steps = {point.step for point in store.get_metric_history(run, key)}
        return steps if steps != {0} else set()  # a program that gives no steps has each point at 0

    def is_new(run_id: str, point: Any) -> bool:
        return run_id != run or point.step not in logged(point.key)

    def log_new_metric(run_id: str, metric: Any) -> None:
        if is_new(run_id, metric):
            log_metric(run_id, metric)

    def log_new_batch(run_id: str, metrics: Any, params: Any, tags: Any) -> None:
        log_batch(run_id, [point for point in metrics if is_new(run_id, point)], params, tags)

    store.log_metric, store.log_batch = log_new_metric, log_new_batch


declare("mlflow.tracking.fluent.ActiveRun", handle=True)
declare("mlflow.tracking.client.MlflowClient", handle=True)
register_tracker("mlflow", _ActiveRun())

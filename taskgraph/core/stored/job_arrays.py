"""Notice a job array that is meant as a chain, although each of its tasks is a job of its own.

Nothing decides this for the user: ``--array=1-7%1`` may as well be a sweep that runs one case at a time.
"""

from __future__ import annotations

import logging
import os
from contextlib import suppress

from taskgraph.config import Config, array_task
from taskgraph.core.checkpoints.heartbeat import find_live, first_heartbeat
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.checkpoints.time_limits import ask
from taskgraph.core.protocol.checkpoints import in_order
from taskgraph.errors import CheckpointError

log = logging.getLogger(__name__)


def warn_of_unfinished_sibling(config: Config) -> None:
    """Warn if the task before this one has stopped unfinished. Call it when a job starts from the beginning."""
    stem, _, task = config.name.rpartition(".")
    if config.array == "chain" or config.resume == "never" or not task.isdecimal() or task != array_task(os.environ):
        return
    with suppress(CheckpointError):  # the job does not depend on the checkpoints of another
        sibling = _previous_sibling(str(config.checkpoint), stem, int(task))
        if sibling is None:
            return
        found = ask(sibling, sibling.survey)
        is_unfinished = bool(in_order(found.complete, found.finished))
        if is_unfinished and find_live(sibling, first_heartbeat("", alone=True)).lives is None:
            log.warning(
                "job %r starts from the beginning beside the unfinished job %r, since each task of an array is a job "
                "of its own. If the array is a chain, set TASKGRAPH_ARRAY=chain, and continue that job with "
                "TASKGRAPH_NAME=%s",
                config.name,
                sibling.job,
                sibling.job,
            )


def _previous_sibling(place: str, stem: str, task: int) -> CheckpointStore | None:
    """Return the store of the nearest earlier task of the array. Reading all would be slow in a large sweep."""
    own = CheckpointStore(place, f"{stem}.{task}", patience_s=0)
    suffixes = [name.removeprefix(f"{stem}.") for name in ask(own, own.other_jobs) if name.startswith(f"{stem}.")]
    earlier = [int(suffix) for suffix in suffixes if suffix.isdecimal() and int(suffix) < task]
    return CheckpointStore(place, f"{stem}.{max(earlier)}", patience_s=0) if earlier else None

"""Tell how to get the results of a finished job if the program fails afterwards, as in its plotting code.

By default the same command would start the job afresh, although its checkpoints have the final state.
"""

from __future__ import annotations

import atexit
import sys
from collections.abc import Iterator
from contextlib import suppress

from taskgraph.checkpoints.candidates import ask, can_reopen
from taskgraph.checkpoints.place import without_login
from taskgraph.checkpoints.store import CheckpointStore
from taskgraph.config import Config
from taskgraph.errors import TaskgraphError
from taskgraph.notices import say
from taskgraph.protocol.checkpoints import in_order
from taskgraph.system.once import is_first_on_host
from taskgraph.system.processes import Process


def advise_on_failure(config: Config | None) -> None:
    """Give the advice for a finished job if an exception ends the program. None: another job begins."""
    atexit.unregister(_advise)
    if config is not None:  # the last handler runs first, so this one precedes `taskgraph.rank.exit`
        atexit.register(_advise, config, Process.current())


def _advise(config: Config, rank: Process) -> None:
    has_failed = getattr(sys, "last_value", None) is not None and not hasattr(sys, "ps1")
    if has_failed and Process.current() == rank and is_first_on_host("after the job"):
        with suppress(TaskgraphError):  # without its store, there is no way to the results
            say(*_advice(config))


def _advice(config: Config) -> Iterator[str]:
    assert config.checkpoint is not None
    store = CheckpointStore(config.checkpoint, config.name, patience_s=0)
    for newest in in_order(ask(store, store.survey).complete, frozenset())[:1]:
        if config.needs.repeats_its_end and config.resume != "never":
            store.forget(newest.origin)  # the job counts as unfinished, so the same command resumes it
            way = "fix the program, and run it again"
        elif can_reopen(store, newest, config):
            way = "fix the program, and run it with resume='require' or TASKGRAPH_RESUME=require"
        elif newest.final and not config.needs.saves_process:
            way = f"fix the program, and run it with epochs={newest.name.boundary} and resume='require'"
        else:
            way = f"read its state with tg.load_checkpoint({without_login(config.checkpoint)!r}, job={config.name!r})"
        yield (
            f"the program has failed after job {config.name!r} had finished. To get the results without computing them "
            f"again, {way}"
        )

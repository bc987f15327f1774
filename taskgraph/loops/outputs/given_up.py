"""Restore the output files of a job without checkpoints when ``taskgraph run`` gives up on it.

Each relaunch runs the setup code again, which may empty or remove the job's results. Normally the resume undoes that
when it reaches the loop. If all relaunches fail before the loop, and there is no checkpoint from which a later run
could resume, nothing else would undo the damage. So the supervisor does it before it exits.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from taskgraph.core.system.listing import matching
from taskgraph.loops.outputs.journal import FileJournal
from taskgraph.loops.outputs.logs import ChangeLogs
from taskgraph.loops.outputs.places import NO_CHECKPOINT_PREFIX, starts_of_supervisor
from taskgraph.loops.outputs.report import describe_salvage, describe_undo
from taskgraph.notices import say
from taskgraph.state.outputs.scope import HOME


def undo_setup_code(supervisor_id: str) -> None:
    """Undo the setup code of the failed relaunches, so that the files are as they were when the job failed.

    Call this after all ranks have ended. If a rollback is not possible, the destroyed content goes to the stash.
    """
    with suppress(OSError):
        for journal in map(
            FileJournal, matching(Path(os.getcwd(), HOME), f"of-*/*.{NO_CHECKPOINT_PREFIX}{supervisor_id}.*")
        ):
            starts = starts_of_supervisor(journal.directory.parent, supervisor_id)
            if not any(ChangeLogs(one).copies() for one in starts):
                continue
            if (plan := journal.undo_starts(starts, lambda path: False, 0)) is not None:
                say(*describe_undo(plan, journal))
                say(*describe_salvage(plan.salvaged - plan.of_start, journal))
            else:
                say(*describe_salvage({path for one in starts for path in journal.keep_destroyed(one)}, journal))

"""Detect that the driver or `init` has emptied a mapped array that the tasks read, when they ran again."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection

from taskgraph.core.stored.wording import lost_state
from taskgraph.core.system.file_use import mapped_files
from taskgraph.core.system.invocation import shown
from taskgraph.errors import UsageError
from taskgraph.ids import Epoch
from taskgraph.state.emptied_files import take_emptied


def refuse_emptied_arrays(boundary: Epoch, mappings_read: Callable[[], Collection[str]]) -> None:
    """Raise `UsageError` if the tasks would go on from `boundary` with such an array."""
    emptied = take_emptied()
    mapped = mapped_files() if emptied and boundary else ()
    by_real_path = {real: old for path, old in emptied.items() if (real := os.path.realpath(path)) in mapped}
    # When the command is repeated after this error, emptying the file once more loses nothing.
    lost = {real: old for real, old in by_real_path.items() if old.is_lost() or old.was_rescued()}
    if lost and (read := [lost[real] for real in sorted(lost.keys() & mappings_read())]):
        for old in read:
            if not old.was_rescued():
                old.rescue()
        raise UsageError(
            f"{lost_state(shown(old.path) for old in read)}. Then put the copy FILE.old-* back, if there is one, "
            "or start from scratch with resume='never'"
        )

"""Record the failure of a rank that happens before the job has started.

At that point the rank cannot reach its supervisor yet, so it leaves a note on its own machine.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress

from taskgraph.core.protocol.host_failure import HostFailure
from taskgraph.core.system.files import write_atomically
from taskgraph.core.system.user_directory import make_in_user_directory, remove_if_empty, shared_memory, user_files
from taskgraph.errors import UsageError


def leave_failure(supervisor_id: str, failure: HostFailure) -> None:
    """Leave a note of a failure in the shared memory of this machine."""
    name = f"failure.{supervisor_id}.{os.getpid()}"
    with suppress(OSError, UsageError):
        make_in_user_directory(lambda user: write_atomically(user / name, json.dumps(failure)))


def take_failures(supervisor_id: str) -> list[HostFailure]:
    """Return and remove the notes that the ranks of a supervisor have left on this machine."""
    found = []
    for path in user_files(shared_memory()):
        if path.name.startswith(f"failure.{supervisor_id}."):
            with suppress(OSError, ValueError):
                found.append(HostFailure(*json.loads(path.read_text(encoding="utf-8"))))
            path.unlink(missing_ok=True)
            remove_if_empty(path.parent)
    return found

"""Complete the checkpoint of a job's final state. The ranks meet in the store for it, because etcd may be gone."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable

from taskgraph.core.checkpoints.arrivals import Arrivals, pause_s
from taskgraph.core.checkpoints.catalog import CheckpointCatalog
from taskgraph.core.checkpoints.schedule import NOT_FINAL, POLL_S
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.protocol.checkpoints import Name
from taskgraph.errors import CheckpointError
from taskgraph.ids import Epoch

log = logging.getLogger(__name__)

_BASE_WAIT_S = 2.0
_BASE_NOTE = -1
"""The note that names the base of the final state. All other notes have the number of a task."""


def announce_base(store: CheckpointStore, last: Name, base: Name | None) -> None:
    """Tell the other ranks which checkpoint their final files may build on."""
    with contextlib.suppress(CheckpointError):
        store.expect(last)
        store.announce(last, _BASE_NOTE, f"{base}\n".encode())


def await_base(store: CheckpointStore, last: Name) -> Name | None:
    """Return the base that the root has announced, or None if that takes long: a whole file is always right."""
    began = time.monotonic()
    with contextlib.suppress(CheckpointError):
        while (waited_s := time.monotonic() - began) < _BASE_WAIT_S:
            note = store.announced(last, _BASE_NOTE, is_again=True)
            if note.endswith(b"\n"):
                return Name.parse(note.decode(errors="replace").strip())
            time.sleep(max(POLL_S, waited_s / 2))
    return None


def await_files(files: Arrivals, is_patient: Callable[[], bool]) -> tuple[int, ...]:
    """Wait for the final files, and return their sizes. Raises CheckpointError once `is_patient` returns False."""
    began = time.monotonic()
    while not files.are_complete():
        if not is_patient():
            raise CheckpointError(f"the files of tasks {files.missing()} were not written to {files.store.url} in time")
        time.sleep(pause_s(time.monotonic() - began))
    if files.base is None:  # the files seen first may have been of a round, and replaced
        files.look_again()
    return files.sizes


def end_on_disk(catalog: CheckpointCatalog, boundary: Epoch) -> None:
    """Mark a job with snapshots on disk as finished. Its final state was written before ``exit``, if that worked."""
    if catalog.has(boundary):
        catalog.make_final()
        catalog.end(None)
    else:
        catalog.discard()
        log.warning(NOT_FINAL, f"it could not be written to {catalog.store.url}")

"""Run programs in the user's directory, and then restore its files to the state in which they were found."""

from __future__ import annotations

import logging
import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from taskgraph.errors import TaskgraphError
from taskgraph.launch.preload import LIBRARY
from taskgraph.loops.outputs.journal import FileJournal
from taskgraph.loops.outputs.places import OUTER, directory_of_check
from taskgraph.loops.outputs.recorder import FileRecorder
from taskgraph.loops.outputs.report import listed, shown
from taskgraph.loops.outputs.scope import scope
from taskgraph.state.outputs.scope import remove_if_empty

log = logging.getLogger(__name__)


@contextmanager
def files_as_found(environ: Mapping[str, str], shared: Path | None = None) -> Iterator[dict[str, str]]:
    """Yield an environment for running programs. Afterwards, undo all changes that they have made to files.

    The programs preload two copies of the library that records file changes: one for their own job's journal, and one
    behind it for ours.

    Parameters
    ----------
    shared
        A directory that all hosts can reach, if the programs run on several. It receives the two copies of the library,
        and their settings, which otherwise stay in the memory of this process.
    """
    root = os.getcwd()
    try:
        recorder = FileRecorder(root)
    except OSError as error:
        log.warning("the files that the program writes will not be restored afterwards: %s", error)
        yield dict(environ)
        return
    address = recorder.address if shared is None else f"{recorder.settings.token}{shared / 'settings'}"
    jobs = directory_of_check(root, address)
    own = jobs.with_name(f"{jobs.name}-before")
    recorder.follow(scope(root, [], [], follows_all=True))
    recorder.record_start(own / "start")
    if shared is not None:
        if " " in str(shared) or ":" in str(shared):
            raise TaskgraphError(
                f"LD_PRELOAD cannot name a file in {shared}: use a directory without spaces and colons"
            )
        (shared / "settings").write_bytes(bytes(recorder.settings))
    with tempfile.TemporaryDirectory(prefix="taskgraph-", dir=shared, ignore_cleanup_errors=True) as folder:
        copies = [str(shutil.copy(LIBRARY, Path(folder, name))) for name in ("inner.so", "outer.so")]
        preloaded = ":".join(filter(None, [environ.get("LD_PRELOAD"), *copies]))
        try:
            yield {**environ, "LD_PRELOAD": preloaded, OUTER: address}
        finally:
            recorder.stop()
            _undo(own, jobs)


def _undo(own: Path, jobs: Path) -> None:
    journal = FileJournal(own / f"{jobs.name}.0")
    left = journal.undo_all(own / "start")
    for why in dict.fromkeys(left.values()):
        log.warning("these files could not be restored: %s (%s)", listed(one for one in left if left[one] == why), why)
    if journal.stash.clear_out():
        log.warning("their old content is in %s", shown(journal.stash.directory))
    stashes = [FileJournal(one).stash.directory for one in jobs.glob("*")]
    for directory in (*stashes, jobs, own):
        shutil.rmtree(directory, ignore_errors=True)
    with suppress(OSError):
        (own.parent / "undone").rmdir()
    remove_if_empty(own.parent)

"""Where the journals of a script lie: ``HOME/of-SCRIPT/JOB.TOKEN`` for each job, and ``start-*`` for each launch."""

from __future__ import annotations

import os
import shutil
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import xxhash

from taskgraph.config import Config, variable_of
from taskgraph.loop.steps.outputs.journal import HOME, FileJournal
from taskgraph.runtime.host.supervised import SupervisedAttempt

ABANDONED_S = 7 * 86400
"""A job without checkpoints that has had no boundary for so many seconds has failed."""
_PASSING = "launch-"
OUTER = "TG_OUTER_JOURNAL"
"""The variable by which ``taskgraph check`` records the programs that it starts."""


def _digest(*parts: object) -> str:
    return xxhash.xxh3_64_hexdigest(ascii(parts).encode())


def directory_of_check(root: str, outer: str) -> Path:
    """Return where the jobs of one ``taskgraph check`` have their journals, apart from those of real runs."""
    return Path(root, HOME, f"check-{_digest(outer)}")


class JournalPlaces:
    """The journals of this script in a working directory.

    Attributes
    ----------
    directory
        It exists only if an earlier run has left a journal.
    start
        The directory for the code before the loop of this launch.
    """

    def __init__(self, root: str, environ: Mapping[str, str]) -> None:
        script = sys.argv[0] if sys.argv else ""
        if script == "-m" and "-m" in sys.orig_argv:  # Python is still importing the package of the module
            script = sys.orig_argv[sys.orig_argv.index("-m") + 1]
        self._root, self.directory = root, Path(root, HOME, f"of-{os.path.basename(script)[:100]}")
        if (outer := environ.get(OUTER)) is not None:
            self.directory = directory_of_check(root, outer)
        of_job = map(environ.get, (variable_of("name"), variable_of("checkpoint"), "SLURM_ARRAY_TASK_ID"))
        self._command = f"start-{_digest(sys.argv[1:], *of_job)}"
        launch = environ.get(variable_of("supervised")) or environ.get("PMIX_NAMESPACE")
        self.start = self.directory / f"{self._command}-{_digest(launch or (os.uname().nodename, os.getpid()))}"
        self._job = ""

    def name_job(self, config: Config) -> None:
        """Say which job this is. Without checkpoints a job lasts as long as its ``taskgraph run``."""
        attempt = SupervisedAttempt.of(config.supervised)
        store = None if config.checkpoint is None else config.checkpoint.removeprefix(f"{self._root}/")
        self._job = f"{config.name}.{_digest(store) if store else f'{_PASSING}{attempt and attempt.supervisor_id}'}"
        if self.directory.exists():  # if this launch is refused, a later one with other arguments finds its records
            with suppress(OSError):
                self.start.mkdir(0o700, exist_ok=True)
                (self.start / self._job).touch()

    def journal(self, name: str) -> FileJournal:
        """Return the journal that has a name."""
        return FileJournal(self.directory / name)

    def new_name(self, token: int) -> str:
        """Return the name for a journal of this job."""
        return f"{self._job}.{token:x}"

    def journals(self) -> list[Path]:
        """Return the journals that this job has. That is at most one, once its loop has begun."""
        return list(self.directory.glob(f"{self._job}.*"))

    def starts(self) -> list[Path]:
        """Return those of the launches of this job that have not reached their loop, the first one first."""
        found = []
        for start in self.directory.glob("start-*"):
            with suppress(OSError):
                if start.lstat().st_uid != os.geteuid():
                    continue
                jobs = [name for name in os.listdir(start) if not name.startswith(("0.", "held.", "incomplete"))]
                if self._job in jobs or (not jobs and start.name.startswith(self._command)):
                    with (start / "0.log").open("rb") as log:
                        found.append((log.read(64).split()[2:3], start))  # the name of a process is its time
        return [start for _, start in sorted(found)]

    def clear(self, but: str = "") -> None:
        """Remove what earlier runs of this job have left, and the journals of failed jobs that cannot resume."""
        for directory in self.directory.glob(f"*.{_PASSING}*"):
            with suppress(OSError):
                if directory.stat().st_mtime < time.time() - ABANDONED_S:
                    shutil.rmtree(directory)
        for directory in (*self.starts(), self.start, *self.journals()):
            if directory.name != but:
                shutil.rmtree(directory, ignore_errors=True)

    def remove_empty(self) -> None:
        """Remove the directories around the journals if nothing is in them."""
        for directory in (self.directory, self.directory.parent / "undone", self.directory.parent):
            with suppress(OSError):
                directory.rmdir()

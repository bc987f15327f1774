"""Where the journals of a script lie: ``HOME/of-SCRIPT/JOB.TOKEN`` for each job, and ``start-*`` for each launch.

Several jobs may run one script in one directory. A job removes only what is known to be its own.
"""

from __future__ import annotations

import os
import shutil
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import xxhash

from taskgraph.config import Config, from_environment, variable_of
from taskgraph.outputs.claims import ENDED, unneeded_words
from taskgraph.outputs.journal import HOME, FileJournal, born_of
from taskgraph.outputs.logs import ChangeLogs
from taskgraph.outputs.records import WITH_COPY
from taskgraph.system.listing import matching
from taskgraph.system.supervised import SupervisedAttempt

ABANDONED_S = 7 * 86400
"""A job without checkpoints that has had no boundary for so many seconds has failed."""
_PASSING = "launch-"
_LAUNCH = "held.launch"
"""A link in the directory of a start. It names the supervisor, and the host and the pid of one rank."""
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
    command
        A number that stands for the arguments of the script, and for the variables that name its job.
    """

    def __init__(self, root: str, environ: Mapping[str, str]) -> None:
        script = sys.argv[0] if sys.argv else ""
        if script == "-m" and "-m" in sys.orig_argv:  # Python is still importing the package of the module
            script = sys.orig_argv[sys.orig_argv.index("-m") + 1]
        self._root, self.directory = root, Path(root, HOME, f"of-{os.path.basename(script)[:100]}")
        if (outer := environ.get(OUTER)) is not None:
            self.directory = directory_of_check(root, outer)
        of_job = map(environ.get, (variable_of("name"), variable_of("checkpoint"), "SLURM_ARRAY_TASK_ID"))
        command = _digest(sys.argv[1:], *of_job)
        self.command = int(command[:8], 16)
        launch = environ.get(variable_of("supervised")) or environ.get("PMIX_NAMESPACE")
        self.start = self.directory / f"start-{command}-{_digest(launch or (os.uname().nodename, os.getpid()))}"
        self._environ, self._job = environ, ""

    @property
    def _attempt(self) -> SupervisedAttempt | None:
        return SupervisedAttempt.of(self._environ.get(variable_of("supervised")))

    def begin_start(self) -> None:
        """Say whose the directory of this start is. The job has no name yet."""
        supervisor = "-" if self._attempt is None else self._attempt.supervisor_id
        with suppress(OSError):
            self.start.mkdir(0o700)
            (self.start / _LAUNCH).symlink_to(f"{supervisor} {os.uname().nodename} {os.getpid()}")

    def _all_journals(self) -> list[str]:
        with suppress(OSError):
            return [name for name in os.listdir(self.directory) if not name.startswith("start-")]
        return []

    def is_relaunch(self) -> bool:
        """Return whether this command has left a job unfinished, and is going to resume it."""
        if not os.access(self.directory, os.W_OK):  # it is another user's
            return False
        if self._attempt is not None and self._attempt.has_state:
            return True
        if from_environment("resume", self._environ) == "never":
            return False
        same = (name for name in self._all_journals() if f"-{self.command:x}-" in name and _PASSING not in name)
        own = (self.directory / name for name in same if os.access(self.directory / name, os.W_OK))
        return any(not (journal / "finished").exists() for journal in own)

    def oldest_birth(self) -> int:
        """Return when the first of the jobs began that this launch may turn out to be. 0: that is not known."""
        return min(map(born_of, self._all_journals()), default=0)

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

    def new_name(self, launch: int, command: int, born: int) -> str:
        """Return the name for a journal of this job. One listing then tells a start what it has to know of all."""
        return f"{self._job}.{launch:x}-{command:x}-{born:x}"

    def journals(self) -> list[Path]:
        """Return the journals that this job has. That is at most one, once its loop has begun."""
        return [self.directory / name for name in self._all_journals() if name.rpartition(".")[0] == self._job]

    def starts(self) -> list[Path]:
        """Return those of the launches of this job that have not reached their loop, the first one first."""
        found = []
        for start in matching(self.directory, "start-*"):
            with suppress(OSError):
                if start.lstat().st_uid == os.geteuid() and self._is_own(start):
                    found.append((_began(start), start))
        return [start for _, start in sorted(found)]

    def _is_own(self, start: Path) -> bool:
        jobs = [name for name in os.listdir(start) if not name.startswith(("0.", "held.", "incomplete"))]
        if jobs:
            return self._job in jobs
        supervisor, host, pid = os.readlink(start / _LAUNCH).split() if (start / _LAUNCH).is_symlink() else ("-",) * 3
        if self._attempt is not None and supervisor == self._attempt.supervisor_id:
            return True
        if host == os.uname().nodename and os.path.exists(f"/proc/{pid}"):
            return False
        return self._has_changed_only_ours(start)

    def _has_changed_only_ours(self, start: Path) -> bool:
        """Return whether a launch that ended before it had a name has changed our files, and destroyed no others."""
        records = ChangeLogs(start).read_start()
        ours = {path for journal in self.journals() for path in FileJournal(journal).known_paths()}
        destroyed = {one.path for one in records if one.kind in WITH_COPY and one.other and one.size}
        if not all(path in ours or os.path.dirname(path) in ours for path in destroyed):
            return False
        return any(path in ours for one in records for path in one.paths)

    def clear(self, but: str = "") -> None:
        """Remove what earlier runs of this job have left. Without checkpoints, those that failed long ago."""
        name = self._job.rpartition(".")[0]
        failed = [self.directory / one for one in self._all_journals() if one.startswith(f"{name}.{_PASSING}")]
        for directory in (*failed, *matching(self.directory, "start-*")):
            with suppress(OSError):
                is_old = directory.stat().st_mtime < time.time() - ABANDONED_S
                if is_old and not ChangeLogs(directory).copies():
                    shutil.rmtree(directory)
        for directory in (*self.starts(), self.start, *self.journals()):
            if directory.name != but:
                shutil.rmtree(directory, ignore_errors=True)

    def remove_empty(self) -> None:
        """Remove the directories around the journals if nothing is in them."""
        home = self.directory.parent
        for note in unneeded_words(home):
            with suppress(OSError):
                note.unlink()
        for directory in (self.directory, home / "undone", home / "previous", home / ENDED, home):
            with suppress(OSError):
                directory.rmdir()


def _began(start: Path) -> int:
    """Return the time of the first process that has recorded in a directory: its name is its time."""
    names = []
    for log in start.glob("*.log"):
        with log.open("rb") as file:
            names += file.read(1024).split()[2:3]
    return min((int(name, 16) for name in names), default=0)

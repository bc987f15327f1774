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
from taskgraph.core.system.listing import matching
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.loops.outputs.claims import ENDED, unneeded_words
from taskgraph.loops.outputs.locks import is_locked
from taskgraph.loops.outputs.logs import ChangeLogs
from taskgraph.loops.outputs.records import HOME, WITH_COPY, born_of
from taskgraph.state.outlook import is_worker

ABANDONED_S = 7 * 86400
"""A job without checkpoints that has had no boundary for so many seconds has failed."""
PASSING = "launch-"
"""In the name of a journal, the id of a supervisor follows this if the job has no checkpoints."""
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
        It exists only if an earlier run has left a journal, or if this one may resume without.
    start
        The directory for the code before the loop of this launch.
    command
        A number that stands for the arguments of the script, and for the variables that name its job.
    resumes
        Whether the job is known to resume.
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
        alone = os.uname().nodename, os.getpid(), time.time_ns()  # in a container each launch has the same pid
        self.start = self.directory / f"start-{'worker' if is_worker() else command}-{_digest(launch or alone)}"
        self._environ, self._job, self.resumes = environ, "", False

    @property
    def _attempt(self) -> SupervisedAttempt | None:
        return SupervisedAttempt.of(self._environ.get(variable_of("supervised")))

    def begin_start(self) -> None:
        """Say whose the directory of this start is. The job has no name yet."""
        supervisor = "-" if self._attempt is None else self._attempt.supervisor_id
        with suppress(OSError):
            ChangeLogs(self.start).make_directory()
            (self.start / _LAUNCH).symlink_to(f"{supervisor} {os.uname().nodename} {os.getpid()}")

    def end_start(self) -> None:
        """Remove the directory of this start, which no journal follows."""
        shutil.rmtree(self.start, ignore_errors=True)
        self.remove_empty()

    @property
    def has_journals(self) -> bool:
        """Whether a job of this script has left one."""
        return bool(self._all_journals())

    @property
    def is_writable(self) -> bool:
        """Whether this user may make journals here."""
        return os.access(next(one for one in (self.directory, *self.directory.parents) if os.path.exists(one)), os.W_OK)

    def _all_journals(self) -> list[str]:
        with suppress(OSError):
            return [name for name in os.listdir(self.directory) if not name.startswith("start-")]
        return []

    def is_relaunch(self) -> bool:
        """Return whether this command has left a job unfinished, and is going to resume it."""
        if self._attempt is not None and (self._attempt.has_state or self._attempt.number):
            return True
        return from_environment("resume", self._environ) != "never" and bool(self._unfinished())

    def _unfinished(self) -> list[Path]:
        """Return the journals that this launch may continue, before it knows its job."""
        passing = f"{PASSING}{self._attempt and self._attempt.supervisor_id}."
        same = (
            self.directory / name
            for name in self._all_journals()
            if passing in name or (f"-{self.command:x}-" in name and PASSING not in name)
        )
        return [one for one in same if os.access(one, os.W_OK) and not (one / "finished").exists()]

    def made_by_job(self) -> set[str]:
        """Return the paths that earlier launches of this job have made. There are none while one of them runs."""
        has_ended = self.resumes or (self._attempt is not None and self._attempt.number > 0)
        journals = self.journals() if self._job else self._unfinished()
        known = (_known_paths(one) for one in journals if has_ended or not is_locked(one / "lock"))
        return {os.path.join(self._root, path) for paths in known for path in paths}

    def is_first_at(self, path: str) -> bool:
        """Return True in the first process of this launch that asks about a path."""
        try:
            (self.start / f"held.{_digest(path)}").touch(exist_ok=False)
        except OSError:
            return False
        return True

    def adopt(self, name: str) -> None:
        """Take over the journal that has a name from another script, since the job's script was renamed."""
        for other in [] if (self.directory / name).exists() else matching(self.directory.parent, "of-*"):
            with suppress(OSError):
                (other / name).lstat()
                self.directory.mkdir(exist_ok=True)
                (other / name).rename(self.directory / name)
                other.rmdir()

    def oldest_birth(self) -> int:
        """Return when the first of the jobs began that this launch may turn out to be. 0: that is not known."""
        return min(map(born_of, self._all_journals()), default=time.time_ns())

    def name_job(self, config: Config) -> None:
        """Say which job this is. Without checkpoints a job lasts as long as its ``taskgraph run``."""
        attempt = SupervisedAttempt.of(config.supervised)
        store = None if config.checkpoint is None else config.checkpoint.removeprefix(f"{self._root}/")
        self._job = f"{config.name}.{_digest(store) if store else f'{PASSING}{attempt and attempt.supervisor_id}'}"
        self.name_start()

    def name_start(self) -> None:
        """Say whose the start is. If this launch is refused, a later one with other arguments finds its records."""
        if self.directory.exists():
            with suppress(OSError):
                self.start.mkdir(0o700, exist_ok=True)
                (self.start / self._job).touch()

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
        if self.resumes and not self.journals():  # then nothing says which files are ours
            return start.name.split("-")[1] == self.start.name.split("-")[1]
        return self._has_changed_only_ours(start)

    def _has_changed_only_ours(self, start: Path) -> bool:
        """Return whether a launch that ended before it had a name has changed our files, and destroyed no others."""
        records = ChangeLogs(start).read_start()
        ours = {path for journal in self.journals() for path in _known_paths(journal)}
        destroyed = {one.path for one in records if one.kind in WITH_COPY and one.other and one.size}
        if not all(path in ours or os.path.dirname(path) in ours for path in destroyed):
            return False
        return any(path in ours for one in records for path in one.paths)

    def clear(self, but: str = "") -> None:
        """Remove what earlier runs of this job have left. Without checkpoints, those that failed long ago."""
        name = self._job.rpartition(".")[0]
        failed = [self.directory / one for one in self._all_journals() if one.startswith(f"{name}.{PASSING}")]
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
        for directory in (self.directory, home / "undone", home / "previous", home / ENDED):
            with suppress(OSError):
                directory.rmdir()
        remove_if_empty(home)


def remove_if_empty(home: Path) -> None:
    """Remove the directory of all journals if nothing but its ``.gitignore`` is left."""
    with suppress(OSError):
        if os.listdir(home) == [".gitignore"]:
            (home / ".gitignore").unlink()
        home.rmdir()


def starts_of_supervisor(directory: Path, supervisor_id: str) -> list[Path]:
    """Return the starts that one ``taskgraph run`` has left among the journals of a script, the first one first."""
    links = (one for one in matching(directory, f"start-*/{_LAUNCH}") if os.readlink(one).split()[0] == supervisor_id)
    return sorted((one.parent for one in links), key=_began)


def _known_paths(journal: Path) -> set[str]:
    from taskgraph.loops.outputs.journal import FileJournal  # every program imports this module, and few need that one

    return FileJournal(journal).known_paths()


def _began(start: Path) -> int:
    """Return the time of the first process that has recorded in a directory: its name is its time."""
    names = []
    for log in start.glob("*.log"):
        with log.open("rb") as file:
            names += file.read(1024).split()[2:3]
    return min((int(name, 16) for name in names), default=0)

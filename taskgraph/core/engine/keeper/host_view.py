"""What a keeper observes on its host: the ranks, their deaths, and their launcher."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable
from functools import partial

from taskgraph.core.engine.host.keeper_spec import KeeperSpec
from taskgraph.core.engine.host.roster import RosterEntry, close_roster, has_left, read_roster
from taskgraph.core.engine.keeper.rank_watch import Death, RankWatch
from taskgraph.core.system.files import read_process
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.system.mpi_files import LeftFile, mapped_files, mpi_files
from taskgraph.core.system.processes import Process, Watch, alive
from taskgraph.core.system.rank_status import write_on_death


class HostView:
    """The ranks of one host and the processes that launched them. Only `wake` may be called from another thread.

    Parameters
    ----------
    directory
        The directory of the host.
    spec
        The configuration of the keeper.
    died
        Called once for each death.

    Attributes
    ----------
    roster
        The ranks, as of the last `poll`.
    files
        Files that MPI created for the ranks. They remain if the launcher is killed.
    """

    def __init__(self, directory: HostDir, spec: KeeperSpec, died: Callable[[Death], None]) -> None:
        self._directory = directory
        self._spec = spec
        self._died = died
        self._watch = Watch()
        self._bell = os.open(directory.bell, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
        self._watch.add_descriptor(self._bell)
        self._ranks = RankWatch(partial(has_left, directory), spec.launcher, spec.lease_s)
        self.roster: list[RosterEntry] = []
        self.files: set[LeftFile] = set()
        for process in (*spec.launcher, *([spec.supervisor] if spec.supervisor else [])):
            self._watch.add(process)

    def clear_bell(self) -> None:
        """Drain the bell, the pipe through which ranks notify the keeper, so that `wait` blocks again."""
        with contextlib.suppress(BlockingIOError):
            while os.read(self._bell, 4096):
                pass

    def poll(self) -> None:
        """Read the roster and check the ranks."""
        self._update(read_roster(self._directory))
        for entry in self.roster:
            if entry.left:
                self._watch.remove(entry.process)
        self._check_ranks()

    def wait(self, seconds: float) -> None:
        """Wait up to `seconds` for something to happen, and keep checking the ranks meanwhile."""
        until = time.monotonic() + seconds
        while (left_s := until - time.monotonic()) > 0:
            self._watch.wait(min(left_s, self._ranks.every_s))
            self._check_ranks()
            if not self._watch.quiet:
                return

    def wake(self) -> None:
        """Interrupt `wait`. Any thread may call this."""
        self._watch.wake()

    def watch(self, process: Process) -> None:
        """Make `wait` return when this process exits."""
        self._watch.add(process)

    def close_roster(self) -> None:
        """Close the roster: no rank can be added after this."""
        self._update(close_roster(self._directory))

    def note_files(self, process: Process) -> None:
        """Record the files that MPI created for a rank that is about to be killed."""
        self.files.update(mpi_files({}, mapped_files(process)))

    def _update(self, roster: list[RosterEntry]) -> None:
        known = {entry.index for entry in self.roster}
        for entry in (one for one in roster if one.index not in known):
            write_on_death(self._directory.rank_status, entry.index, self._bell)
            self._watch.add(entry.process)  # only once, or a dead rank would make every `wait` return at once
        self.roster = roster
        self._ranks.update(roster)
        self.files.update(file for entry in roster for file in entry.files)

    @property
    def all_stopped(self) -> bool:
        """Whether every rank is stopped, as of the last check."""
        return self._ranks.all_stopped

    def _check_ranks(self) -> None:
        for death in self._ranks.poll():
            self._died(death)

    # ---- state of the host ----

    def launcher_gone(self) -> bool:
        """Return True if a process that launched the ranks has ended."""
        return not all(map(alive, self._spec.launcher))

    def living(self) -> list[Process]:
        """Return the ranks that are alive and have not left the job."""
        return [entry.process for entry in self.roster if not entry.left and alive(entry.process)]

    def is_deserted(self) -> bool:
        """Return True if no rank is left and no rank can be added."""
        if self.living():
            return False
        if len(self.roster) >= len(self._spec.ranks):
            return True
        if self._spec.launcher:
            return self.launcher_gone()
        owner = read_process(self._directory.owner)
        return owner is None or not alive(owner)

    def all_left(self) -> bool:
        """Return True if there were ranks, and all of them have left the job cleanly."""
        return bool(self.roster) and all(entry.left for entry in self.roster)

"""Inject the faults of the ``faults`` option, through the hook of `taskgraph.trace`.

Before a fault is injected, a marker file is created in the host's directory. The fault therefore occurs only once, even
if its epoch is repeated after a rollback. Each fault belongs to one host, so no other host needs the marker.
"""

from __future__ import annotations

import logging
import os
import signal
import weakref
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence

from taskgraph.core.engine.host.roster import read_roster
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.faults import Action, Fault, parse
from taskgraph.core.system.files import read_process
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.system.processes import Process, kill
from taskgraph.core.system.rank_status import RankStatusTable
from taskgraph.errors import UsageError
from taskgraph.ids import Epoch

log = logging.getLogger(__name__)

Report = Callable[[Fault, str, Epoch], None]
"""Called with the fault, the trace point and the epoch, immediately before a fault is injected."""

EXIT_STATUS = 3


class InjectedError(RuntimeError):
    """The error that the fault ``raise`` raises in place of user code."""


class Injector:
    """Triggers faults when this rank reaches their points.

    Parameters
    ----------
    of_host
        The faults that this rank may trigger or has to report, by number.
    index
        Position of this rank among the ranks of its host.
    """

    def __init__(self, of_host: Mapping[int, Fault], directory: HostDir, rank: int, index: int, report: Report) -> None:
        self._faults = {number: fault for number, fault in of_host.items() if fault.rank in (None, rank)}
        self._seen = dict.fromkeys(self._faults, 0)
        self._directory = directory
        earlier = {number for number in of_host if (directory.path / "faults" / str(number)).exists()}
        self._to_report = {number: fault for number, fault in of_host.items() if number not in earlier}
        # The file stays open, because the keeper may remove the directory before the last rank has reported.
        flags = os.O_CREAT | os.O_RDWR | os.O_APPEND | os.O_CLOEXEC | os.O_NOFOLLOW
        self._settled = os.open(directory.path / "faults.settled", flags, 0o600)
        weakref.finalize(self, os.close, self._settled)
        self._rank, self._index = rank, index
        self._report = report
        self._epoch: Epoch = 0
        self._steps_before = 0
        self._has_steps = False
        self._counted: set[tuple[int, int]] = set()

    def __call__(self, point: str, subject: object) -> None:
        """Trigger the faults that are due at a point. Called each time this rank reaches one."""
        match point, subject:
            case "step", (int(step), int(before)):
                if not self._has_steps:  # points reached before a loop's first step do not count
                    self._has_steps, self._seen = True, dict.fromkeys(self._faults, 0)
                self._epoch, self._steps_before = step, before
            case "epoch", int(epoch) if not self._has_steps:
                self._enter(epoch)
            case "end", Ending(status=0):
                self._report_missed()
        for number, fault in list(self._faults.items()):
            if self._is_met(number, fault, point, subject):
                self._seen[number] += 1
                if self._seen[number] == fault.nth:
                    del self._faults[number]
                    self._hit(number, fault, point)

    def _enter(self, epoch: Epoch) -> None:
        self._epoch = epoch
        for number, fault in self._faults.items():
            if not fault.or_later:
                self._seen[number] = 0

    def _is_met(self, number: int, fault: Fault, point: str, subject: object) -> bool:
        """Return whether reaching `point` counts as an occurrence for `fault`, which triggers at its `nth` one.

        A program may have several loops, each of which numbers its steps from the beginning. Conditions of the form
        "this step or later" therefore also consider the total number of steps in all loops so far.
        """
        is_later = self._has_steps and (fault.or_later or point.startswith("recovery"))
        if not fault.meets(point, max(self._epoch, self._steps_before) if is_later else self._epoch):
            return False
        if not self._has_steps or not point.startswith("compute") or fault.phase == "compute.end":
            return True
        if subject != "step":  # a loop's epochs begin and end at arbitrary steps, so only steps count
            return False
        # A step counts only once, even if it is repeated or if several tasks of this rank run it.
        step = number, self._steps_before
        is_new = step not in self._counted
        self._counted.add(step)
        return is_new

    def _hit(self, number: int, fault: Fault, point: str) -> None:
        if not claim(self._directory, number):
            return
        self._settle(number, "hit" if fault.action == "kill-keeper" else "death")
        self._report(fault, point, self._epoch)
        log.warning("fault injected: %s (at %s)", self._described(fault), point)
        self._clear_running_task()
        act(fault, point, self._epoch, self._directory)

    def _described(self, fault: Fault) -> str:
        return str(fault).replace(" epoch=", " step=") if self._has_steps else str(fault)

    def _report_missed(self) -> None:
        """Warn about the faults that were never triggered, in this attempt or an earlier one, once per host."""
        dead = {int(rank) for _, rank, how in self._read_settled() if how == "death"}
        for number, fault in self._to_report.items():
            if fault.rank in (None, self._rank, *dead) and self._settle(number, "missed"):
                who = "no rank of the host" if fault.rank is None else "the rank never"
                log.warning("fault not injected: %s: %s reached this point", self._described(fault), who)

    def _settle(self, number: int, how: str) -> bool:
        """Tell the ranks of this host what has become of a fault. Return False if one of them has done so before."""
        own = [str(number), str(self._rank), how]
        os.write(self._settled, f"{' '.join(own)}\n".encode())
        return next(line for line in self._read_settled() if line[0] == own[0]) == own

    def _read_settled(self) -> list[list[str]]:
        content = os.pread(self._settled, os.fstat(self._settled).st_size, 0)
        return [line.split() for line in content.decode().splitlines()]

    def _clear_running_task(self) -> None:
        """Record that no task is running, so that no task is blamed for the injected death.

        A task that is blamed for three deaths ends the job.
        """
        rank_status = RankStatusTable.open(self._directory.rank_status)
        rank_status.clear_working(self._index)
        rank_status.close()


def of_rank(faults: Sequence[Fault], rank: int, host: int, local: Collection[int]) -> dict[int, Fault]:
    """Return the faults that a rank may trigger or has to report, by number. `local` are the ranks of its host.

    It reports those of another rank of its host that has several, since the first may end that rank.
    """
    counts = Counter(fault.rank for fault in faults)
    ranks = {rank, *(other for other in local if counts[other] > 1)}
    return {number: fault for number, fault in enumerate(faults) if fault.rank in ranks or fault.host == host}


def claim(directory: HostDir, number: int) -> bool:
    """Claim a fault for this process. Return False if another process has claimed it, or if the job is over."""
    place = directory.path / "faults"
    try:
        place.mkdir(mode=0o700, exist_ok=True)
        os.close(os.open(place / str(number), os.O_CREAT | os.O_EXCL | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600))
    except OSError:
        return False
    return True


def act(fault: Fault, point: str, epoch: Epoch, directory: HostDir) -> None:
    """Carry out a fault on this process or its host."""
    me = Process.current()
    actions: dict[Action, Callable[[], object]] = {
        "kill": lambda: kill(me, signal.SIGKILL),
        "stop": lambda: kill(me, signal.SIGSTOP),
        "exit": lambda: os._exit(EXIT_STATUS),
        "kill-keeper": lambda: _kill_all(_keeper(directory)),
        "kill-host": lambda: _kill_all([*_others(directory, me), *_keeper(directory), me]),
    }
    if fault.action == "raise":
        raise InjectedError(f"injected at {point} in epoch {epoch} ({fault})")
    actions[fault.action]()


def _keeper(directory: HostDir) -> list[Process]:
    keeper = read_process(directory.keeper)
    return [] if keeper is None else [keeper]


def _others(directory: HostDir, me: Process) -> list[Process]:
    return [entry.process for entry in read_roster(directory) if not entry.left and entry.process != me]


def _kill_all(processes: list[Process]) -> None:
    """Kill `processes` as if simultaneously, by stopping them first, so that none of them sees another die.

    The last one is not stopped, because it may be the calling process.
    """
    for process in processes[:-1]:
        kill(process, signal.SIGSTOP)
    for process in processes:
        kill(process, signal.SIGKILL)


def refuse_in_one_process(faults: str) -> None:
    """Raise UsageError if a job in one process has faults."""
    if parse(faults):
        raise UsageError(f"faults={faults!r} cannot be injected into a job in one process: start it with mpirun")

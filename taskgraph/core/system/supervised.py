"""How a supervisor and its job communicate: by one option of the job, and a private directory on their machine.

The option ``supervised`` names the run and the number of the attempt. Ranks and keepers on the supervisor's machine
write the state of the job to the directory: that a rank has started, where the job resumed, and how it ended. Each is
one small file, written once and atomically. Only the pulse is written again and again.

A program may start several jobs, one after the other. They are numbered from 0. In each attempt the program starts them
again, from the first one, and each job resumes from its own snapshots.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import json
import re
import time
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Self

from taskgraph.core.protocol import typed_json
from taskgraph.core.protocol.attempts import attempt_id_of
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.host_failure import HostFailure
from taskgraph.core.protocol.lost_time import Ledger
from taskgraph.core.protocol.numerics import Numerics
from taskgraph.core.protocol.pulse import Pulse
from taskgraph.core.system.files import read_process, write_atomically, write_process
from taskgraph.core.system.host_directory import machine, remove_private
from taskgraph.core.system.mpi_files import LeftFile
from taskgraph.core.system.processes import Process, alive
from taskgraph.core.system.user_directory import check_private
from taskgraph.data_classes import dataclass
from taskgraph.errors import UsageError
from taskgraph.ids import Epoch, Host, Rank

_TEXT = re.compile(r"(\d{1,4})(\+?)(?:/(\d+))?:([0-9a-f]{13}):(?:(\d+):)?(/.+)")
DIGITS = 13
_NAP_S = 0.005


@dataclass(frozen=True, slots=True, eq=False)
class SupervisedAttempt:
    """One attempt of a supervised run, for one of its jobs.

    Attributes
    ----------
    number
        The number of the attempt, from 0.
    supervisor_id
        A random id that all attempts of all jobs share.
    directory
        The directory that the supervisor reads, on its own machine.
    job
        The number of the job, from 0.
    has_state
        Whether an earlier attempt has saved the state of a program with `taskgraph.steps`.
    first_ranks
        The number of ranks of the first attempt. Later ones may have more or fewer.
    """

    number: int
    supervisor_id: str
    directory: Path
    job: int = 0
    has_state: bool = False
    first_ranks: int = 0

    def __eq__(self, other: object) -> bool:  # the supervisor has a subclass
        return isinstance(other, SupervisedAttempt) and self.attempt_id == other.attempt_id

    def __hash__(self) -> int:
        return hash(self.attempt_id)

    @classmethod
    def decode(cls, text: str) -> Self:
        """Decode the option. Raises UsageError if no supervisor wrote it."""
        match = _TEXT.fullmatch(text)
        if match is None:
            raise UsageError(f"supervised={text!r} is an internal option: only 'taskgraph run' may set it")
        return cls(int(match[1]), match[4], Path(match[6]), int(match[5] or 0), bool(match[2]), int(match[3] or 0))

    @classmethod
    def of(cls, text: str | None) -> Self | None:
        """Decode the option if it is set."""
        return None if text is None else cls.decode(text)

    def encode(self) -> str:
        """Return the value of the option."""
        number = f"{self.number}{'+' if self.has_state else ''}{f'/{self.first_ranks}' if self.first_ranks else ''}"
        return f"{number}:{self.supervisor_id}:{f'{self.job}:' if self.job else ''}{self.directory}"

    @property
    def run_id(self) -> str:
        """An id that the attempts of this job share: an attempt may use snapshots of the previous one."""
        if not self.job:
            return self.supervisor_id
        return hashlib.blake2b(f"{self.supervisor_id}.{self.job}".encode()).hexdigest()[:DIGITS]

    @property
    def attempt_id(self) -> str:
        """The id of this attempt, for the key ``run``."""
        return attempt_id_of(self.number, self.run_id)

    # ---- called by the ranks and the keeper ----

    def supervisor(self) -> Process | None:
        """Return the process of the supervisor, or None if it does not run on this machine."""
        owner = self.directory / "owner"
        try:
            check_private(self.directory)
            here = owner.read_text(encoding="utf-8").split("\n", 1)[1] == machine()
        except (UsageError, OSError, IndexError):
            return None
        return read_process(owner) if here else None

    def note_driver(self, rank: Rank, status: int | None) -> None:
        """Record how a rank has ended that has begun no job. None: it still runs. Its children do not count."""
        path, process = self._file(f"driver.{rank}"), Process.current()
        if self.supervisor() is not None and read_process(path) in (None, process):
            with contextlib.suppress(OSError):  # the supervisor has just removed the directory
                write_process(path, process, "" if status is None else str(status))

    def reached(self) -> None:
        """Record that a rank has started."""
        self._write("reached", "")

    def defined(self, identity: Iterable[tuple[str, str]]) -> None:
        """Record which job the program has defined."""
        self._write("defined", json.dumps(dict(identity)))

    def runs_files(self, digests: Mapping[str, str]) -> None:
        """Record the digests of the program's files, by path."""
        self._write("sources", json.dumps(digests))

    def last_files(self) -> dict[str, str]:
        """Return what `runs_files` has recorded last. Only the machine of the supervisor knows it."""
        return dict(json.loads(next(iter(self._notes("sources")), "{}")))

    def runs_facts(self, digests: Mapping[str, str]) -> None:
        """Record the digests of the code and the values that the tasks reach."""
        self._write("facts", json.dumps(digests))

    def last_facts(self) -> dict[str, str]:
        """Return what `runs_facts` has recorded last."""
        return dict(json.loads(next(iter(self._notes("facts")), "{}")))

    def resumed(self, boundary: Epoch, why: str) -> None:
        """Record at which boundary this attempt resumed, and why there."""
        self._write("resumed", json.dumps([boundary, why]))

    def began(self, rank: Rank, note: str) -> None:
        """Record how the tasks of a rank have begun."""
        self._write(f"began.{rank}", note)

    def beginnings(self) -> list[str]:
        """Return what the ranks of this machine have given to `began`."""
        return [note for path in self.directory.glob(f"{self._file('began').name}.*") if (note := read_note(path))]

    def computes_with(self, numerics: Numerics, warning: str) -> None:
        """Record the threads and libraries of this attempt, and its warning about them."""
        self._write("numerics", typed_json.dumps(numerics).decode())
        self._write("warning", warning)

    def last_numerics(self) -> Numerics | None:
        """Return what `computes_with` has recorded last. Only the machine of the supervisor knows it."""
        return next((typed_json.loads(Numerics, note) for note in self._notes("numerics")), None)

    def has_warned(self, warning: str) -> bool:
        """Return whether `computes_with` has recorded a warning."""
        return warning in self._notes("warning")

    def _notes(self, what: str) -> list[str]:
        """Return what the attempts up to this one have written on a subject, the newest first."""
        numbers = range(self.number, -1, -1) if self.supervisor() is not None else ()
        return [note for number in numbers if (note := read_note(replace(self, number=number)._file(what)))]

    def arrived(self, position: str) -> None:
        """Record where in its loops a program with `taskgraph.steps` has resumed."""
        self._write("arrived", position)

    def ended(self, ending: Ending) -> None:
        """Record how the job ended. Only the first call has an effect."""
        self._write("ended", ending.encode().decode())

    def expects_result(self) -> None:
        """Record that the job is about to finish, and that its success needs a rank which has its result."""
        self._write("expects", "")

    def saved(self) -> None:
        """Record that a program with `taskgraph.steps` has a state. It needs as many ranks in each later attempt."""
        self._write("saved", "")

    def lost(self, why: str) -> None:
        """Record why all ranks of this attempt are ended, although the job is not over."""
        self._write("lost", why)

    def failed_on(self, failure: HostFailure) -> None:
        """Record on which host a device has failed."""
        self._write("failure", json.dumps(failure))

    def uses_devices(self) -> None:
        """Record that the program computes on devices, which ranks cannot share."""
        self._write("devices", "")

    def goes_on_disk(self) -> bool:
        """Record that the job has chosen to keep its snapshots on disk. Return False if it has done so before."""
        is_new = not self._notes("disk")
        self._write("disk", "yes")
        return is_new

    def lacks_room(self, hosts: int, checkpoint: str | None) -> None:
        """Record that the tasks need at least `hosts` hosts, and where the job has its checkpoints."""
        self._write("room", json.dumps([hosts, checkpoint]))

    def lack_of_room(self) -> tuple[int, str | None]:
        """Return what `lacks_room` has recorded last, or 0 and None."""
        hosts, checkpoint = next(map(json.loads, self._notes("room")), (0, None))
        return hosts, checkpoint

    def wants_fresh_start(self) -> None:
        """Record that the job has failed only because it has to start afresh, which takes another launch."""
        self._write("afresh", "")

    def paused(self) -> None:
        """Record that the job has ended this attempt at a boundary, as the supervisor has asked."""
        self._write("paused", "")

    def died(self, rank: Rank, host: Host) -> None:
        """Record a death."""
        self._write(f"death.{rank}", json.dumps([time.time(), host]))

    def leaves(self, host: str, files: Iterable[LeftFile]) -> None:
        """Record the files of MPI that remain on a host if the launcher is killed."""
        self._write(f"files.{host}", json.dumps(list(files)))

    def tell(self, pulse: Pulse) -> None:
        """Tell how the job is. Only a rank on the machine of the supervisor calls this."""
        with contextlib.suppress(OSError):  # the supervisor has just removed the directory
            write_atomically(self.directory / f"pulse.{self.job}", pulse.encode())

    @property
    def is_held(self) -> bool:
        """Whether the attempt before this one still runs. Only the machine of the supervisor knows it."""
        return self._file("held").exists()

    def wait_until_released(self) -> None:
        """Wait while the attempt before this one still runs, if the supervisor is on this machine."""
        if (supervisor := self.supervisor()) is not None:
            self._write("ready", "")
            while self.is_held and alive(supervisor):
                time.sleep(_NAP_S)

    @property
    def crowding(self) -> int:
        """The largest number of ranks that share a slot. Only the machine of the supervisor knows it."""
        return int(read_note(self.directory / f"{self.number}.crowding") or 1)

    @property
    def cause(self) -> str:
        """The failure that has ended the attempt before. Empty after a pause, and on other machines."""
        return read_note(self.directory / f"{self.number}.cause")

    @property
    def check_result(self) -> str:
        """The result of the check before this run, if any. Only the machine of the supervisor knows it."""
        return "" if self.supervisor() is None else read_note(self.directory / "verdict")

    def ledger_so_far(self) -> Ledger | None:
        """Return the ledger of the earlier attempts of this job, with the failures that ended them. None: it is new."""
        pulse = self.last_pulse()
        if pulse is None or not self.has_begun_before():
            return None
        earlier = (replace(self, number=number) for number in range(pulse.attempt, self.number))
        more = max(sum(not one.is_paused for one in earlier) - pulse.expects_end, 0)
        return replace(pulse.ledger, failures=pulse.ledger.failures + more)

    def _write(self, what: str, text: str) -> None:
        path = self._file(what)
        if self.supervisor() is not None and not path.exists():
            with contextlib.suppress(OSError):  # the supervisor has just removed the directory
                write_atomically(path, text)

    def _file(self, what: str) -> Path:
        return self.directory / f"{self.number}.{self.job}.{what}"

    # ---- called by all ----

    def last_pulse(self) -> Pulse | None:
        """Return what this job has told last, in this attempt or in an earlier one."""
        text = read_note(self.directory / f"pulse.{self.job}")
        return Pulse.decode(text) if text else None

    @property
    def is_given_up(self) -> bool:
        """Whether all ranks of this attempt are being ended, although the job is not over."""
        return self.is_paused or self._file("lost").exists()

    @property
    def is_paused(self) -> bool:
        """Whether the job has ended this attempt at a boundary, as the supervisor has asked."""
        return self._file("paused").exists()

    def has_begun_before(self) -> bool:
        """Return True if the last attempt that began this job did not end it, so that it may have committed epochs."""
        earlier = (replace(self, number=number) for number in reversed(range(self.number)))
        return any(not attempt.has_ended for attempt in itertools.islice(filter(_has_begun, earlier), 1))

    @property
    def has_begun(self) -> bool:
        """Whether this attempt has resumed, so that it may have committed epochs."""
        return self._file("resumed").exists()

    @property
    def is_starting(self) -> bool:
        """Whether a rank has started, and the job has neither begun nor ended."""
        return self._file("reached").exists() and not self.has_begun and not self.has_ended

    @property
    def has_ended(self) -> bool:
        """Whether the job has ended, so that no other attempt resumes it."""
        return self._file("ended").exists()

    def close(self) -> None:
        """Remove the directory. This tells keepers that hold snapshots that there will be no other attempt."""
        remove_private(self.directory)

    # ---- called by the ranks after the job ----

    def program_continues(self, *, survived: bool, has_result: bool) -> None:
        """Record that the program of this rank still runs.

        Parameters
        ----------
        survived
            Whether the job has survived the loss of a rank.
        has_result
            Whether something is lost if this rank is killed now. If not, its status counts as 0 until it ends.
        """
        if survived:
            self._write("survived", "")
        self.program_ends(None if has_result else 0)
        if has_result:
            self._write("result", "")

    def program_ends(self, status: int | None) -> None:
        """Record the exit status of this rank. None: it still has to end."""
        if self.supervisor() is not None:
            process = Process.current()
            with contextlib.suppress(OSError):  # the supervisor has just removed the directory
                write_process(self._file(f"program.{process.pid}"), process, "" if status is None else str(status))


def read_note(path: Path) -> str:
    """Return what a file of the directory says, or an empty string if there is none."""
    try:
        return path.read_text(encoding="utf-8")
    except FileNotFoundError:
        return ""


def _has_begun(attempt: SupervisedAttempt) -> bool:
    return attempt.has_begun

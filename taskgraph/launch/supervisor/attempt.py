"""An attempt as its supervisor sees it: it owns the directory, and reads there what the job has written."""

from __future__ import annotations

import contextlib
import json
import os
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path

from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.host_failure import HostFailure
from taskgraph.core.protocol.relaunch import EndedAttempt
from taskgraph.core.system.files import read_process, write_atomically, write_process
from taskgraph.core.system.host_directory import machine
from taskgraph.core.system.mpi_files import LeftFile
from taskgraph.core.system.processes import Process, alive
from taskgraph.core.system.supervised import DIGITS, SupervisedAttempt, read_note
from taskgraph.core.system.user_directory import make_in_user_directory
from taskgraph.ids import Epoch, Host

_TOGETHER_S = 1.0
"""Deaths within this many seconds count as one failure: a launcher ends the other ranks, or a host is lost."""


class Attempt(SupervisedAttempt):
    """One start of the launcher."""

    @staticmethod
    def new_id() -> str:
        """Return a new `supervisor_id`."""
        return os.urandom(7).hex()[:DIGITS]

    @classmethod
    def begin(cls, base: Path | None = None) -> Attempt:
        """Make the directory, and return the first attempt."""
        run_id = cls.new_id()

        def make(user: Path) -> Path:
            path = user / f"supervisor-{run_id[:8]}-0"
            path.mkdir(mode=0o700)
            try:
                write_process(path / "owner", Process.current(), machine())
            except OSError:
                path.rmdir()
                raise
            return path

        return cls(0, run_id, make_in_user_directory(make, base))

    def next(self) -> Attempt:
        """Return the next attempt."""
        has_state = self.has_state or self._file("saved").exists()
        return replace(self, number=self.number + 1, job=0, has_state=has_state)

    def notes(self, known: Mapping[str, str]) -> dict[str, str]:
        """Return the files of the directory that are written once, by name. Those that are known are not read again."""
        try:
            names = [name for name in os.listdir(self.directory) if not name.startswith((".", "pulse"))]
            names = [name for name in names if ".program." not in name and ".driver." not in name]
        except FileNotFoundError:
            return dict(known)
        found = {name: known[name] if name in known else read_note(self.directory / name) for name in names}
        return found if "owner" in found else dict(known)

    def restore(self, notes: Mapping[str, str]) -> None:
        """Make the directory again, which systemd removes at a logout."""

        def make(user: Path) -> None:
            if user == self.directory.parent:
                self.directory.mkdir(mode=0o700, exist_ok=True)
                for name, text in notes.items():
                    write_atomically(self.directory / name, text)

        make_in_user_directory(make, self.directory.parents[1])

    def note_crowding(self, crowding: int) -> None:
        """Note the largest number of ranks that share a slot."""
        write_atomically(self.directory / f"{self.number}.crowding", str(crowding))

    def note_cause(self, why: str) -> None:
        """Note which failure has ended the attempt before this one."""
        with contextlib.suppress(OSError):
            write_atomically(self.directory / f"{self.number}.cause", why)

    def note_check_result(self, text: str) -> None:
        """Pass the result of a check on to the ranks of all attempts."""
        write_atomically(self.directory / "verdict", text)

    def hold(self) -> None:
        """Let the ranks of this attempt wait before they take over the snapshots."""
        write_atomically(self._file("held"), "")

    @property
    def is_ready(self) -> bool:
        """Whether all ranks of an attempt that is held have started."""
        return self._file("ready").exists()

    @property
    def identity(self) -> tuple[tuple[str, str], ...]:
        """The job that the program has defined (`JobDefinition.identity`)."""
        return tuple(json.loads(read_note(self._file("defined")) or "{}").items())

    @property
    def needs_fresh_start(self) -> bool:
        """Whether a rank has called `wants_fresh_start`."""
        return self._file("afresh").exists()

    def release(self) -> None:
        """Let an attempt that is held go on."""
        self._file("held").unlink()

    def forget(self) -> None:
        """Remove all news of an attempt that has never begun, so that another one can have its number."""
        for path in self.directory.glob(f"{self.number}.*"):
            path.unlink(missing_ok=True)

    def deaths_by_host(self) -> Counter[Host]:
        """Return how often ranks have died on each host, up to this attempt."""
        attempts = (replace(self, number=number) for number in range(self.number + 1))
        return Counter(host for attempt in attempts for host in attempt._deaths())

    @property
    def has_deaths(self) -> bool:
        """Whether a rank has died in any job of this attempt."""
        return bool(self._deaths())

    def failure(self) -> HostFailure | None:
        """Return the failure of a device that has ended this attempt, or None."""
        text = read_note(self._file("failure"))
        return HostFailure(*json.loads(text)) if text else None

    @property
    def has_devices(self) -> bool:
        """Whether the program has computed on devices in any attempt."""
        return any(self.directory.glob("*.devices"))

    def left_files(self) -> set[LeftFile]:
        """Return the files of MPI that the keepers of this attempt have left to its launcher."""
        texts = map(read_note, self.directory.glob(f"{self.number}.*.files.*"))
        return {LeftFile(*fields) for text in texts if text for fields in json.loads(text)}

    def latest_job(self) -> Attempt:
        """Return this attempt for the job that the program started last."""
        jobs = [int(path.name.split(".")[1]) for path in self.directory.glob(f"{self.number}.*.reached")]
        return replace(self, job=max(jobs, default=0))

    def has_running_programs(self) -> bool:
        """Return True if the program of a rank on this machine continues after the job."""
        processes = map(read_process, self._programs())
        return any(process is not None and alive(process) for process in processes)

    def outcome(self, status: int, interrupted: int = 0) -> EndedAttempt:
        """Return the outcome of this attempt for this job, given the status of its launcher."""
        statuses = [path.read_text(encoding="utf-8").split("\n")[1] for path in self._programs()]
        drivers = self.directory.glob(f"{self.number}.0.driver.*") if not self._file("reached").exists() else ()
        return EndedAttempt(
            status=status,
            reached=self._file("reached").exists(),
            job=self.job,
            boundary=self.resumed_at()[0],
            position=read_note(self._file("arrived")),
            ending=self._ending(),
            loss=read_note(self._file("lost")),
            survived=self._file("survived").exists(),
            program_status=max((int(status) for status in statuses if status), default=0),
            cut_off="" in statuses,
            lacks_result=self._file("expects").exists() and not self._file("result").exists(),
            ended_elsewhere=not statuses,
            interrupted=interrupted,
            vanished=tuple(
                sorted(int(path.suffix[1:]) for path in drivers if read_note(path).split("\n")[1:2] == [""])
            ),
        )

    @property
    def has_exited_early(self) -> bool:
        """Whether a rank of this machine has exited by itself before any job."""
        notes = map(read_note, self.directory.glob(f"{self.number}.0.driver.*"))
        return any(note.partition("\n")[2].strip() for note in notes)

    def lost_drivers(self) -> list[str]:
        """Return the noted status of each rank of this machine that has ended before the first job. Empty: a kill."""
        paths = self.directory.glob(f"{self.number}.0.driver.*") if self.job == 0 else ()
        ended = (path for path in paths if (process := read_process(path)) is not None and not alive(process))
        return [read_note(path).partition("\n")[2].strip() for path in ended]

    def _programs(self) -> Iterator[Path]:
        """Yield the file of each rank on this machine that has ended the job."""
        return self.directory.glob(f"{self.number}.{self.job}.program.*")

    def resumed_at(self) -> tuple[Epoch | None, str]:
        """Return the boundary at which the attempt resumed, and why there. None: it did not get so far."""
        try:
            boundary, why = json.loads(self._file("resumed").read_text(encoding="utf-8"))
            return int(boundary), str(why)
        except (OSError, ValueError, TypeError):
            return None, ""

    def _ending(self) -> Ending | None:
        try:
            return Ending.decode(self._file("ended").read_bytes())
        except (OSError, ValueError):
            return None

    def _deaths(self) -> list[Host]:
        """Return the host of each death in this attempt, without those that follow at once from another one."""
        found = sorted(
            json.loads(text) for text in map(read_note, self.directory.glob(f"{self.number}.*.death.*")) if text
        )
        return [one[1] for at, one in enumerate(found) if not at or one[0] - found[at - 1][0] > _TOGETHER_S]

"""The progress of a job, and the heartbeat (`Pulse`) in which the job reports it to its supervisor.

The supervisor receives a heartbeat a few times a second. It uses them to detect a hang, and to decide whether a
relaunch on more ranks is worthwhile.
"""

from __future__ import annotations

from taskgraph.core.program_needs import OF_GRAPHS, ProgramNeeds
from taskgraph.core.protocol import typed_json
from taskgraph.core.protocol.lost_time import Ledger
from taskgraph.data_classes import dataclass
from taskgraph.ids import Host


@dataclass(frozen=True, slots=True)
class JobPosition:
    """The progress of a job, in the epochs or steps that its user counts.

    Attributes
    ----------
    unit
        ``"epoch"`` or ``"step"``.
    done, total
        The number of finished epochs or steps, and the number planned. `total` is None if it is not known.
    name
        The name of the current loop. If it is empty, the job's name applies.
    earlier
        The offset for earlier loops: ``earlier + done`` is the number of steps in all loops so far.
    beats
        A counter that also changes with each step of a nested loop, and so shows progress while `done` stays the same.
    is_in_loop
        False in the code before, between and after the loops, and on a rank that runs no task.
    inner
        The pair (`done`, `total`) for each loop nested in this one. An unknown total is 0.
    loops, where
        Only for nested loops: each loop's word for its steps, and the position in all loops as text, such as ``"epoch
        1, batch 4"``.
    """

    unit: str
    done: int
    total: int | None = None
    name: str = ""
    earlier: int = 0
    beats: int = 0
    is_in_loop: bool = True
    inner: tuple[tuple[int, int], ...] = ()
    loops: tuple[str, ...] = ()
    where: str = ""

    @property
    def noun(self) -> str:
        """What the program calls a step of this loop."""
        return self.loops[0] if self.loops else self.unit

    def __str__(self) -> str:
        if self.done == self.total:
            return "the end of the job"
        return self.where or f"{self.unit} {self.done}" + (f" of {self.name}" if self.name else "")


@dataclass(frozen=True, slots=True)
class OwnProgress:
    """The progress of a ready-made graph in its own units, for a graph whose epochs mean nothing to its users.

    Attributes
    ----------
    unit
        What is counted, in the singular, such as ``"step"`` or ``"call"``.
    done, total
        The number of finished units, and the number planned. `total` is None if it is not known.
    detail
        Shown after the count, such as ``"pass 2 of 5"``. A change in it also counts as progress.
    is_timed
        False while ``--hang-timeout`` should not apply, for example because there is no work to do.
    """

    unit: str
    done: int
    total: int | None = None
    detail: str = ""
    is_timed: bool = True

    def __str__(self) -> str:
        if self.total is None:
            count = f"{self.done} {self.unit}{'' if self.done == 1 else 's'}"
        else:
            count = f"{self.unit} {self.done} of {self.total}"
        return f"{count}, {self.detail}" if self.detail else count


@dataclass(frozen=True, slots=True, kw_only=True)
class Pulse:
    """The heartbeat that a running job sends to its supervisor.

    Attributes
    ----------
    attempt
        The number of the attempt.
    own_progress
        The progress in the job's own units, if it has any. It then replaces `position` for detecting a hang.
    began_at
        The Unix time at which this attempt began its first step, or None if it has not done so yet.
    ranks, hosts
        The number of live ranks, and their hosts.
    ranks_per_worker
        The ratio of all ranks to the ranks that run tasks. It exceeds 1 if some ranks are dedicated to backups.
    needs
        What this kind of program requires of the engine and the supervisor.
    has_copies
        Whether each task has a backup on another host.
    load_after_move
        The load that the job will have once idle ranks have taken tasks over, or None if no such move is ahead.
    expects_end
        Whether the job has just recovered in place from a death, but under a launcher that does not survive deaths. The
        launcher is then about to end the attempt because of the same death.
    """

    attempt: int
    position: JobPosition
    own_progress: OwnProgress | None = None
    began_at: float | None
    tasks: int
    ranks: int
    hosts: list[Host]
    ledger: Ledger
    ranks_per_worker: int = 1
    needs: ProgramNeeds = OF_GRAPHS
    has_copies: bool = False
    load_after_move: int | None = None
    expects_end: bool = False

    @property
    def steps_left(self) -> int | None:
        """The number of steps left in the current loop, or None if it is not known."""
        position = self.position
        if not position.is_in_loop:
            return 0
        return None if position.total is None else position.total - position.done

    def encode(self) -> str:
        """Return the heartbeat as JSON."""
        return typed_json.dumps(self).decode()

    @classmethod
    def decode(cls, text: str) -> Pulse:
        """Read what `encode` has returned."""
        return typed_json.loads(cls, text)

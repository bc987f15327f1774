"""How far a job is, and what it tells its supervisor a few times a second."""

from __future__ import annotations

from dataclasses import dataclass

from taskgraph.core.program_needs import OF_GRAPHS, ProgramNeeds
from taskgraph.core.protocol import typed_json
from taskgraph.core.protocol.lost_time import Ledger
from taskgraph.ids import Host


@dataclass(frozen=True, slots=True)
class JobPosition:
    """How far a job is, as people count it.

    Attributes
    ----------
    unit
        ``"epoch"`` or ``"step"``.
    done, total
        How many are finished, and of how many. None: not known.
    name
        The name of the loop that the job is in. Empty: that of the job.
    earlier
        What makes `done` the number of steps in all loops so far.
    beats
        A number that changes with each step of the loops within this one.
    is_in_loop
        False in the code before, between and behind the loops, and on a rank that runs no task of them.
    inner
        `done` and `total` of each loop that runs within this one. A total of 0 is not known.
    loops, where
        Only for nested loops: what each calls its steps, and where they are, such as ``"epoch 1, batch 4"``.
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
    """How far a ready-made graph is by its own count, if its epochs mean nothing to its users.

    Attributes
    ----------
    unit
        What is counted, in the singular, such as ``"step"`` or ``"call"``.
    done, total
        How many are finished, and of how many. None: not known.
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
    """The state of a running job.

    Attributes
    ----------
    attempt
        The number of the attempt.
    own_progress
        The job's own count, which replaces `position` as the sign of life. None: it has none.
    began_at
        When this attempt began its first step, in seconds since 1970. None: it has not.
    ranks, hosts
        The number of live ranks, and their hosts.
    ranks_per_worker
        For how many ranks there is one that runs tasks: more than 1 with dedicated backups.
    needs
        What its program needs.
    has_copies
        Whether each task has a backup on another host.
    expects_end
        Whether the job has just recovered in place under a launcher that ends it for the same death.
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
    expects_end: bool = False

    @property
    def steps_left(self) -> int | None:
        """The steps that remain of the current loop. None: not known."""
        position = self.position
        if not position.is_in_loop:
            return 0
        return None if position.total is None else position.total - position.done

    def encode(self) -> str:
        """Return the pulse as JSON."""
        return typed_json.dumps(self).decode()

    @classmethod
    def decode(cls, text: str) -> Pulse:
        """Read what `encode` has returned."""
        return typed_json.loads(cls, text)

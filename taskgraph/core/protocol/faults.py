"""Describe the faults to inject in a test: which rank or host fails, in which epoch, and at which point of the code.

Faults are parsed from text, such as the value of ``TASKGRAPH_FAULTS``, or drawn at random from a seed. A *point* is a
named place in taskgraph's code, and a *phase* is a group of points (`taskgraph.trace`).

A fault fires only once in the life of a job. It does not fire again when its epoch is repeated, nor on another rank
that takes over a task. A fault names either a rank or a host. On a host, it fires on the first rank that reaches the
point.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence
from typing import Literal, get_args

from taskgraph.data_classes import dataclass
from taskgraph.errors import UsageError
from taskgraph.ids import Epoch, Rank
from taskgraph.trace import DISK_POINTS, PHASES, POINTS

Action = Literal["kill", "kill-host", "kill-keeper", "stop", "exit", "raise"]

_GRAMMAR = "for example 'kill rank=3 epoch=5 phase=compute; kill-host host=1 epoch=7+', or 'seed=17 kills=3 hosts=yes'"


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """One fault to inject.

    Attributes
    ----------
    action
        ``kill``: SIGKILL to the rank. ``kill-host``: SIGKILL to all ranks of its host, and the keeper. ``kill-keeper``:
        SIGKILL to the keeper only. ``stop``: SIGSTOP to the rank. ``exit``: ``os._exit(3)``. ``raise``: an exception in
        place of user code.
    rank, host
        Either the rank that has to reach the point, or the number of a host on which any rank may reach it. Hosts are
        numbered in the order of their first ranks.
    epoch
        The epoch of the fault; in a loop program, the step. For the phase ``recovery``, the fault fires in the first
        recovery in that epoch or later.
    or_later
        Whether the fault may also fire in a later epoch.
    phase
        One of `taskgraph.trace.PHASES`, or a single point of a phase, such as ``send.middle``.
    nth
        Fire when the rank reaches the point for the nth time, counted from 1. The count covers `epoch` and any later
        epochs in which the fault may fire.

    Raises
    ------
    UsageError
    """

    action: Action
    rank: Rank | None = None
    host: int | None = None
    epoch: Epoch = 0
    or_later: bool = False
    phase: str = "compute"
    nth: int = 1

    def __post_init__(self) -> None:
        if self.action not in get_args(Action):
            raise UsageError(f"unknown fault {self.action!r}: use one of {', '.join(get_args(Action))}; {_GRAMMAR}")
        if (self.rank is None) == (self.host is None):
            raise UsageError(f"a fault {self.action!r} needs either a rank or a host; {_GRAMMAR}")
        if self.host is not None and self.action not in ("kill-host", "kill-keeper"):
            raise UsageError(f"a fault {self.action!r} hits one rank: use rank=, not host={self.host}")
        for name, value, least in (("rank", self.rank, 0), ("host", self.host, 0), ("epoch", self.epoch, 0)):
            if value is not None and (isinstance(value, bool) or not isinstance(value, int) or value < least):
                raise UsageError(f"a fault has {name}={value!r}: it must be an integer of at least {least}")
        if isinstance(self.nth, bool) or not isinstance(self.nth, int) or self.nth < 1:
            raise UsageError(f"a fault has nth={self.nth!r}: it must be an integer of at least 1")
        if self.phase not in (*PHASES, *POINTS, *DISK_POINTS):
            raise UsageError(
                f"a fault has phase={self.phase!r}: use one of {', '.join(PHASES)}, or a point of one, as 'send.middle'"
            )
        if self.action == "raise" and not self.phase.startswith("compute"):
            raise UsageError(f"a 'raise' fault can only occur in user code: use phase='compute', not {self.phase!r}")

    def meets(self, point: str, epoch: Epoch) -> bool:
        """Return True if reaching `point` in `epoch` matches the phase and the epoch of this fault."""
        if point != self.phase and point.partition(".")[0] != self.phase:
            return False
        return epoch == self.epoch or (epoch > self.epoch and (self.or_later or point.startswith("recovery")))

    def __str__(self) -> str:
        whom = f"rank={self.rank}" if self.rank is not None else f"host={self.host}"
        nth = f" nth={self.nth}" if self.nth != 1 else ""
        return f"{self.action} {whom} epoch={self.epoch}{'+' if self.or_later else ''} phase={self.phase}{nth}"


@dataclass(frozen=True, slots=True)
class Draw:
    """A request for random faults from a seed. They are drawn later, once the ranks and hosts are known."""

    seed: int
    kills: int = 1
    hosts: bool = False
    epochs: int | None = None

    def __str__(self) -> str:
        epochs = f" epochs={self.epochs}" if self.epochs is not None else ""
        return f"seed={self.seed} kills={self.kills}{' hosts=yes' if self.hosts else ''}{epochs}"


def parse(text: str) -> list[Fault | Draw]:
    """Read a list of faults, separated by semicolons.

    Raises
    ------
    UsageError
        A part of the text is invalid.
    """
    return [_parse_one(words) for part in text.split(";") if (words := part.split())]


def may_need_snapshots(text: str) -> bool:
    """Return True if the list of faults in `text` may contain one that can fire only in an epoch with a snapshot."""
    return any(isinstance(one, Draw) or one.phase.startswith(("snapshot", "replicate")) for one in parse(text))


def _parse_one(words: Sequence[str]) -> Fault | Draw:
    pairs = dict(_pair(word) for word in words if "=" in word)
    plain = [word for word in words if "=" not in word]
    if not plain and "seed" in pairs:
        known = {"seed", "kills", "hosts", "epochs"}
        _refuse_unknown(pairs, known)
        epochs = _integer(pairs, "epochs", 0) or None
        return Draw(_integer(pairs, "seed", 0), _integer(pairs, "kills", 1), pairs.get("hosts") == "yes", epochs)
    if len(plain) != 1 or len(pairs) + 1 != len(words):
        raise UsageError(f"{' '.join(words)!r} is not a fault: {_GRAMMAR}")
    if "step" in pairs and "epoch" not in pairs:  # a loop program has steps
        pairs["epoch"] = pairs.pop("step")
    _refuse_unknown(pairs, {"rank", "host", "epoch", "phase", "nth"})
    or_later = pairs.get("epoch", "").endswith("+")
    pairs["epoch"] = pairs.get("epoch", "0").removesuffix("+")
    return Fault(
        action=plain[0],  # type: ignore[arg-type]  # `Fault` checks it
        rank=_integer(pairs, "rank", -1) if "rank" in pairs else None,
        host=_integer(pairs, "host", -1) if "host" in pairs else None,
        epoch=_integer(pairs, "epoch", 0),
        or_later=or_later,
        phase=pairs.get("phase", "compute"),
        nth=_integer(pairs, "nth", 1),
    )


def _pair(word: str) -> tuple[str, str]:
    name, _, value = word.partition("=")
    return name, value


def _refuse_unknown(pairs: dict[str, str], known: set[str]) -> None:
    for name in pairs:
        if name not in known:
            raise UsageError(
                f"unknown option {name}={pairs[name]} in the fault specification: "
                f"use {', '.join(sorted(known))}; {_GRAMMAR}"
            )


def _integer(pairs: dict[str, str], name: str, default: int) -> int:
    text = pairs.get(name, str(default))
    try:
        return int(text)
    except ValueError:
        raise UsageError(f"a fault has {name}={text!r}: it must be an integer; {_GRAMMAR}") from None


def expand(wanted: Iterable[Fault | Draw], host_of: Sequence[str], epochs: int | None) -> list[Fault]:
    """Return the faults in `wanted`, with each `Draw` replaced by the faults drawn from its seed.

    Parameters
    ----------
    host_of
        The host of each rank.
    epochs
        The number of epochs of the job, or None if it is unknown.
    """
    faults: list[Fault] = []
    for one in wanted:
        if isinstance(one, Fault):
            faults.append(one)
        else:
            faults += draw(random.Random(one.seed), host_of, one.epochs or epochs or 10, one.kills, hosts=one.hosts)
    return faults


def draw(
    rng: random.Random,
    host_of: Sequence[str],
    epochs: int,
    kills: int,
    *,
    hosts: bool = False,
    backups: bool = True,
    at_end: bool = True,
    moves: bool = False,
) -> list[Fault]:
    """Draw up to `kills` random kills of ranks and, with `hosts`, of whole hosts. At least one rank is spared.

    The kills may be in any phase, and several may be in the same epoch. A kill during a recovery is drawn only after a
    kill that causes a recovery, unless the job `moves` tasks.

    Parameters
    ----------
    epochs
        The epoch of each fault is drawn from ``range(epochs)``.
    backups
        Whether snapshots are copied to backups, so that a fault may fire during a copy.
    at_end
        Whether a fault may fire after all tasks have ended.
    moves
        Whether the job moves tasks. A move passes the same points as a recovery, so the first fault is placed at one of
        these points with a probability of one half.
    """
    names = list(dict.fromkeys(host_of))
    spared = rng.randrange(len(host_of))
    left = [rank for rank in range(len(host_of)) if rank != spared]
    faults: list[Fault] = []
    epoch = 0
    for _ in range(kills):
        if not left:
            break
        rank = rng.choice(left)
        whole_host = hosts and host_of[rank] != host_of[spared] and rng.random() < 0.5
        left = [r for r in left if (host_of[r] != host_of[rank] if whole_host else r != rank)]
        if not faults or rng.random() < 0.6:  # otherwise, reuse the epoch of the previous fault
            epoch = rng.randrange(epochs)
        phase, fault_epoch = _phase(rng, faults, backups, at_end), epoch
        if moves and not faults and rng.random() < 0.5:
            phase, fault_epoch = f"recovery.{rng.choice(PHASES['recovery'])}", 0
        elif phase.startswith("recovery"):
            fault_epoch = min(fault.epoch for fault in faults)
        nth = rng.choice((1, 1, 1, 2, 3))
        whom = {"host": names.index(host_of[rank])} if whole_host and rng.random() < 0.5 else {"rank": rank}
        action: Action = "kill-host" if whole_host else "kill"
        faults.append(Fault(action=action, **whom, epoch=fault_epoch, or_later=True, phase=phase, nth=nth))
    return faults


def _phase(rng: random.Random, before: Sequence[Fault], backups: bool, at_end: bool) -> str:
    phases = [phase for phase in PHASES if (before or phase != "recovery") and (backups or phase != "replicate")]
    phase = rng.choice(phases)
    points = [point for point in PHASES[phase] if at_end or (phase, point) != ("commit", "ending")]
    return f"{phase}.{rng.choice(points)}"

"""Find out on which host each rank runs, and check that all ranks run the same job."""

from __future__ import annotations

import hashlib
import logging
import os
import pickle
import secrets
import socket
import time
from array import array
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import fields
from functools import cached_property
from typing import TYPE_CHECKING, Any, TypeVar, cast

from taskgraph.config import Config
from taskgraph.core.protocol.placement import on_node
from taskgraph.core.protocol.task_ranges import runs, spread
from taskgraph.core.system.host_directory import machine
from taskgraph.core.system.launcher import detect
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.core.system.survival import has_ulfm
from taskgraph.data_classes import dataclass
from taskgraph.errors import TaskgraphError, UsageError
from taskgraph.ids import Host, Rank
from taskgraph.texts import recorded, shown_change

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

log = logging.getLogger(__name__)

T = TypeVar("T")

ROOT: Rank = 0
"""The rank that performs the startup steps that only one rank may perform."""
HERE: Host = "localhost"
"""The host of a job in one process."""
_NAP_S, _LONGEST_NAP_S = 0.001, 0.004
_REPORT_S = 2.0
_SHARE = "share /dev/shm and the PID namespace with the host, so omit --contain and --pid"
_SECRET = ("etcd_password",)


def lost_ranks(error: Exception, communicator: Intracomm) -> tuple[Rank, ...]:
    """Return the ranks whose death made an MPI call fail. Returns nothing if the call failed for another reason."""
    from mpi4py import MPI

    if isinstance(error, MPI.Exception):
        if error.Get_error_class() not in (MPI.ERR_PROC_FAILED, MPI.ERR_PROC_FAILED_PENDING, MPI.ERR_REVOKED):
            return ()
    elif not isinstance(error, pickle.UnpicklingError | EOFError) or not has_ulfm(os.environ):
        return ()
    # A collective that has lost a rank may also succeed and return garbage, before MPI reports the death.
    until = time.monotonic() + _REPORT_S
    while not (failed := communicator.Get_failed()).size and time.monotonic() < until:
        with suppress(MPI.Exception):
            communicator.Iprobe()  # MPI notices a death only within its calls
        time.sleep(_NAP_S)
    return tuple(MPI.Group.Translate_ranks(failed, None, communicator.Get_group()))


class StartFailed(TaskgraphError):
    """A startup step failed on some rank. All ranks raise this error.

    Attributes
    ----------
    rank
        The lowest rank on which the step failed.
    """

    def __init__(self, message: str, rank: Rank) -> None:
        super().__init__(message)
        self.rank = rank


@dataclass(frozen=True)
class Site:
    """The position of this rank among the ranks, hosts and machines of the job.

    Attributes
    ----------
    attempt_id
        The id of the attempt, the same on every rank.
    attempt
        The current attempt, if ``taskgraph run`` has launched the job; else None.
    hosts
        The host of each rank, by rank.
    machines
        The machine of each rank, by rank. Several hosts may share a machine (`Config.ranks_per_host`).
    job
        The number of the job in its program, from 0.
    home
        The machine of the supervisor, or else that of rank 0.
    """

    rank: Rank
    attempt_id: str
    hosts: tuple[Host, ...]
    machines: tuple[str, ...]
    attempt: SupervisedAttempt | None = None
    job: int = 0
    home: str = ""

    @property
    def host(self) -> Host:
        """The host of this rank."""
        return self.hosts[self.rank]

    @property
    def host_index(self) -> int:
        """The position of this host among all hosts, ordered by their first ranks."""
        return list(dict.fromkeys(self.hosts)).index(self.host)

    @cached_property
    def local(self) -> tuple[Rank, ...]:
        """The ranks of this host."""
        own = self.host
        return tuple(rank for rank, host in enumerate(self.hosts) if host == own)

    @property
    def index(self) -> int:
        """Position of this rank among those of its host."""
        return self.local.index(self.rank)

    @property
    def machine_count(self) -> int:
        """Number of machines."""
        return len(set(self.machines))

    @property
    def ranks_here(self) -> int:
        """Number of ranks on this machine."""
        return self.machines.count(self.machines[self.rank])


def together(communicator: Intracomm, step: Callable[[], T]) -> T:
    """Run one startup step on every rank. If it fails on any of them, raise on all.

    Raises
    ------
    StartFailed
    """
    failed: str | None = None
    try:
        result = step()
    except TaskgraphError as error:
        failed = str(error)
    except Exception as error:  # this rank must still take part in the exchange below, or the others wait forever
        log.exception("a startup step failed")
        failed = f"{type(error).__name__}: {error}"
    if _is_anywhere(communicator, failed is not None):
        for rank, message in enumerate(from_all(communicator, failed)):
            if message is not None:
                raise StartFailed(message, rank)
    return result


def _is_anywhere(communicator: Intracomm, is_here: bool) -> bool:
    """Return whether `is_here` is true on any rank.

    This sleeps while it waits, since MPI's busy wait would occupy the cores that the keeper and etcd need to start.
    """
    from mpi4py import MPI

    flag = array("i", [is_here])
    arrived = communicator.Iallreduce(MPI.IN_PLACE, flag, MPI.MAX)
    began = time.monotonic()
    while not arrived.Test():  # most steps take microseconds, and a few wait for a new process
        time.sleep(min((time.monotonic() - began) / 8, _LONGEST_NAP_S))
    return bool(flag[0])


def from_all(communicator: Intracomm, value: T) -> list[T]:
    """Return the value of each rank, like ``allgather``, but broadcast equal values of consecutive ranks only once."""
    values = communicator.gather(value, root=ROOT)
    counted = [(len(ranks), one) for ranks, one in runs(values or ())]
    return list(spread(communicator.bcast(counted, root=ROOT)))


def conclude(communicator: Intracomm | None, value: Any, function: Callable[[list[Any]], T]) -> T:
    """Apply a function to the values of all ranks on the root, and return its result or raise its error on all."""
    if communicator is None:  # a job in one process
        return function([value])
    values = communicator.gather(value, root=ROOT)
    answer: T | Exception | None = None
    try:
        answer = None if values is None else function(values)
    except Exception as error:
        answer = error
    if isinstance(answer := communicator.bcast(answer, root=ROOT), Exception):
        raise answer
    return cast("T", answer)


def meet(communicator: Intracomm, config: Config, attempt: SupervisedAttempt | None, job: int) -> Site:
    """Find out where every rank runs, and check that all ranks were given the same options.

    Raises
    ------
    StartFailed
        The options differ, or the launcher started more ranks than MPI knows of.
    """
    _require_everyone(communicator)
    rank = communicator.rank
    mine = (socket.gethostname(), config.node), machine(), attempt is not None and attempt.supervisor() is not None
    places, machines, beside_supervisor = zip(*from_all(communicator, mine), strict=True)
    options = _options(config)
    fresh, of_root = communicator.bcast((secrets.token_hex(8), options), root=ROOT)

    def compare() -> Site:
        _compare(of_root, options, rank)
        if attempt is not None and not any(beside_supervisor):
            is_in_container = "SINGULARITY_CONTAINER" in os.environ  # Apptainer sets it too
            is_on_login_node = "SLURM_JOB_ID" in os.environ and not is_in_container
            srun = ", as 'srun --interactive --preserve-env taskgraph run ...' does after salloc"
            raise UsageError(
                "no rank runs on the machine of 'taskgraph run', which therefore cannot see how the job ends: add that "
                "machine to the hosts, or start 'taskgraph run' on one of them"
                + (srun if is_on_login_node else "")
                + (f". In a container: {_SHARE}" if is_in_container else "")
            )
        attempt_id = fresh if attempt is None else attempt.attempt_id
        hosts = _hosts(config, places)
        if len(set(zip(hosts, machines, strict=True))) > len(set(hosts)):
            raise UsageError(
                "some ranks have the same host name, but cannot see each other's processes, so none could tell whether "
                f"another one is alive. Give each machine its own name. In a container: {_SHARE}"
            )
        home = machines[beside_supervisor.index(True) if attempt is not None else ROOT]
        return Site(rank, attempt_id, hosts, machines, attempt, job, home)

    return together(communicator, compare)


def is_cut_off() -> bool:
    """Return True if the size of ``COMM_WORLD`` differs from the number of ranks that the launcher has started."""
    from mpi4py import MPI

    launched = detect(os.environ)
    return launched is not None and launched.size not in (None, MPI.COMM_WORLD.size)


def _require_everyone(communicator: Intracomm) -> None:
    """Raise StartFailed if the launcher belongs to another MPI, so that each process thinks it is the only rank."""
    from mpi4py import MPI

    launched, known = detect(os.environ), MPI.COMM_WORLD.size
    if launched is not None and is_cut_off():
        raise StartFailed(
            f"{launched.launcher} started {launched.size} ranks, but MPI knows of {known}: use the mpirun "
            "of the MPI that mpi4py loads",
            communicator.rank,
        )


def _options(config: Config) -> dict[str, str]:
    """Return every option and every entry of `inputs` as text. Secrets are replaced by their digests."""
    values = {field.name: repr(getattr(config, field.name)) for field in fields(config)}
    del values["inputs"], values["node"]
    values["checkpoint"] = repr(config.given_checkpoint)  # a job that never needs the default must not fail for it
    values |= {path: recorded(text) for path, text in config.inputs}
    for option in _SECRET:
        values[option] = hashlib.sha256(values[option].encode()).hexdigest()[:8]
    return values


def _compare(root: dict[str, str], other: dict[str, str], rank: Rank) -> None:
    for option in {**root, **other}:
        mine, theirs = root.get(option, "nothing"), other.get(option, "nothing")
        if mine != theirs:
            if option.startswith("inputs"):
                mine, theirs = shown_change(mine, theirs)
            raise UsageError(
                f"{option}={mine} on rank {ROOT}, but {option}={theirs} on rank {rank}: "
                "run the same program with the same options on every rank"
            )


def _hosts(config: Config, places: Sequence[tuple[str, str | None]]) -> tuple[Host, ...]:
    """Return the host of each rank, given its machine's name and its ``node`` option.

    If the ranks of a host name different nodes, the first rank's counts.
    """
    size = config.ranks_per_host
    names = [name if size is None else f"{name}.{rank // size}" for rank, (name, _) in enumerate(places)]
    nodes: dict[str, str | None] = {}
    return tuple(on_node(name, nodes.setdefault(name, node)) for name, (_, node) in zip(names, places, strict=True))

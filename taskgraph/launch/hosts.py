"""Where a job may run: this machine, a Slurm allocation, or the hosts that the user lists."""

from __future__ import annotations

import itertools
import logging
import os
import shlex
import socket
import subprocess
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Protocol

from taskgraph.core.protocol.strength import is_same_host
from taskgraph.core.system import slurm
from taskgraph.core.system.addresses import own_addresses, takes_connection
from taskgraph.errors import UsageError

log = logging.getLogger(__name__)

_CONNECT_S = 3
_SSH = ("ssh", "-x", "-o", "BatchMode=yes", "-o", f"ConnectTimeout={_CONNECT_S}")
_ANSWER_S = 10.0
_AGENT_OPTIONS = ("plm_ssh_agent", "plm_rsh_agent", "-launcher-exec")
_AGENT_VARIABLES = ("PRTE_MCA_plm_ssh_agent", "OMPI_MCA_plm_rsh_agent", "HYDRA_LAUNCHER_EXEC")
_WITHOUT_SSH = ("PBS_JOBID", "LSB_JOBID", "PE_HOSTFILE")


class Hosts(Protocol):
    """The hosts of a job. They are asked before each attempt, and every few seconds while more would make it faster."""

    def answering(self, running: Collection[str] | None) -> Mapping[str, int]:
        """Return the slots of each host that answers now, by a name that the launcher can use.

        Parameters
        ----------
        running
            Hosts that are known to live. None: the first attempt is about to start.
        """


class Orchestrator(Protocol):
    """A system that takes hosts away and replaces them by itself, as Kubernetes does.

    Its hosts are reserved for the job, so the job takes in each one. What SIGTERM means is its business.
    """

    def wait_for_hosts(self) -> None:
        """Return when there are the hosts that another attempt needs."""

    def has_lost(self, hosts: Collection[str]) -> bool:
        """Return at once whether one of these hosts is gone."""


@dataclass(frozen=True, slots=True)
class ThisMachine:
    """One machine, which has a slot for each rank that the user asks for."""

    slots: int

    def answering(self, running: Collection[str] | None) -> Mapping[str, int]:
        """Return this machine."""
        return {socket.gethostname(): self.slots}


@dataclass(frozen=True, slots=True)
class ListedHosts:
    """The hosts of a list, which may change while the job runs.

    Attributes
    ----------
    read
        Returns the slots of each host.
    living
        Returns those of some hosts on which the launcher can start ranks.
    """

    read: Callable[[], Mapping[str, int]]
    living: Callable[[Sequence[str]], Collection[str]]

    def answering(self, running: Collection[str] | None) -> Mapping[str, int]:
        """Return all hosts for the first attempt, and later those that answer."""
        slots = self.read()
        if running is None:
            return slots
        known = set(running)
        unknown = [host for host in slots if host not in known and not is_this_machine(host)]
        silent = set(unknown).difference(self.living(unknown) if unknown else ())
        return {host: count for host, count in slots.items() if host not in silent}


def keeping_last(read: Callable[[], Mapping[str, int]]) -> Callable[[], Mapping[str, int]]:
    """Read a list of hosts now. Return a function that reads it anew, and keeps the last one if that fails."""
    last, problem = read(), ""

    def again() -> Mapping[str, int]:
        nonlocal last, problem
        try:
            last, problem = read(), ""
        except UsageError as error:
            if str(error) != problem:
                log.warning("%s; the job keeps its current hosts", error)
            problem = str(error)
        return last

    return again


def is_this_machine(host: str) -> bool:
    """Return True if a name or an address means this machine."""
    if host in ("localhost", "127.0.0.1", "::1", os.environ.get("SLURMD_NODENAME")) or is_same_host(
        host, socket.gethostname()
    ):
        return True
    return (host[0].isdigit() or ":" in host) and host in own_addresses()


def living_hosts(hosts: Sequence[str], options: Sequence[str], environ: Mapping[str, str]) -> Collection[str]:
    """Return the hosts on which a launcher with these options can start ranks, by the way that it would take."""
    if slurm.in_batch_job(environ):
        return slurm.live_hosts(hosts, environ)
    if any(variable in environ for variable in _WITHOUT_SSH):
        return hosts
    agent = _agent(options, environ)
    return _those_that(lambda host: _output([*agent, host, "true"], environ) is not None, hosts)


def reachable_hosts(hosts: Sequence[str], options: Sequence[str], environ: Mapping[str, str]) -> Collection[str]:
    """Return the hosts whose ssh port accepts a connection, if the launcher starts ranks through ssh.

    A login can time out on a host that is busy starting ranks. Its kernel accepts a connection all the same.
    """
    agent = _agent(options, environ)
    if slurm.in_batch_job(environ) or os.path.basename(agent[0]) != "ssh":
        return ()

    def accepts(host: str) -> bool:
        lines = (_output([*agent, "-G", host], environ) or "").splitlines()  # the user's configuration for this host
        settings = dict(line.partition(" ")[::2] for line in lines)
        return takes_connection(f"{settings.get('hostname', host)}:{settings.get('port', 22)}", _CONNECT_S)

    return _those_that(accepts, hosts)


def _agent(options: Sequence[str], environ: Mapping[str, str]) -> Sequence[str]:
    """Return the command with which the launcher logs in to a host."""
    named = [value for option, value in itertools.pairwise(options) if option in _AGENT_OPTIONS]
    named += [environ[variable] for variable in _AGENT_VARIABLES if variable in environ]
    return (shlex.split(named[0].partition(" : ")[0]) if named else ()) or _SSH


def _output(command: Sequence[str], environ: Mapping[str, str]) -> str | None:
    """Return what a command prints, or None if it fails or takes too long."""
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=_ANSWER_S, env=environ, check=True
        )
    except (OSError, subprocess.SubprocessError):
        return None
    return os.fsdecode(done.stdout)


def _those_that(passes: Callable[[str], bool], hosts: Sequence[str]) -> list[str]:
    with ThreadPoolExecutor(64) as pool:
        return list(itertools.compress(hosts, pool.map(passes, hosts)))

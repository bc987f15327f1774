"""Where a job may run: this machine, a Slurm allocation, or the hosts that the user lists."""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Protocol

from taskgraph.core.protocol.strength import is_same_host
from taskgraph.core.system.addresses import own_addresses
from taskgraph.data_classes import dataclass
from taskgraph.errors import UsageError

log = logging.getLogger(__name__)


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

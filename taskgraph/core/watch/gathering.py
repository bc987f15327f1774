"""Collect the statuses of all hosts on the rank that keeps the record.

That of its own host is in files. The keepers of the others write theirs to etcd when they are asked, under keys that
nobody watches. So a round costs one write and one read for each host, and wakes no rank.
"""

from __future__ import annotations

import logging
import math
import time
import zlib
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

from taskgraph.core.engine.host.statuses import read_statuses, unpack
from taskgraph.core.etcd.coordinator import Coordinator
from taskgraph.core.protocol.etcd_keys import RECORD, STATUS_WANTED, STATUSES
from taskgraph.core.record.status import Status, merge
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.watch.outlet import backoff_s
from taskgraph.errors import TaskgraphError
from taskgraph.ids import Host

log = logging.getLogger(__name__)

HOSTS_PER_S = 16
"""The most hosts per second that write to etcd while somebody is watching."""
LONGEST_S = 300.0
"""The longest time between two rounds, in seconds."""
ANSWER_S = 1.5
_LAST_S = 1.0


class Gathering:
    """The statuses of all hosts, as far as they are known.

    Parameters
    ----------
    has_etcd
        Returns True if etcd answers.
    """

    def __init__(self, directory: HostDir, host: Host, coordinator: Coordinator, has_etcd: Callable[[], bool]) -> None:
        self._directory, self._host, self._coordinator, self._has_etcd = directory, host, coordinator, has_etcd
        self._others: dict[Host, tuple[bytes, Status]] = {}
        self._began = self._shared_at = time.monotonic()
        self._asked_at = -math.inf
        self._awaited: set[Host] = set()

    def ask(self, hosts: Collection[Host], *, is_watched: bool) -> None:
        """Ask the other hosts for their statuses, if that is due. They take up to `ANSWER_S` seconds."""
        others, now = set(hosts) - {self._host}, time.monotonic()
        every_s = max(len(others) / HOSTS_PER_S, ANSWER_S) if is_watched else backoff_s(now - self._began, LONGEST_S)
        if others and now - self._asked_at >= every_s and self._has_etcd():
            with _without_etcd():
                self._coordinator.write({STATUS_WANTED: str(time.time_ns()).encode()})
                self._asked_at, self._awaited = now, others

    def gather(self, hosts: Collection[Host]) -> Status:
        """Return the status of some hosts, as far as they have answered."""
        if self._awaited.intersection(hosts) and self._has_etcd():
            with _without_etcd():
                self._read()
        return self._merged(hosts)

    def gather_last(self, hosts: Collection[Host], since: float) -> Status:
        """Return the status at the end of the job, when the keepers write it unasked.

        Wait a moment for statuses from after `since`, unless that is 0.
        """
        others, until = set(hosts) - {self._host}, time.monotonic() + _LAST_S
        with _without_etcd():
            while others and since and self._has_etcd() and time.monotonic() < until:
                self._read()
                others = {host for host in others if not self._is_newer(host, since)}
                time.sleep(0.02 if others else 0)
        return self._merged(hosts)

    def _is_newer(self, host: Host, since: float) -> bool:
        return host in self._others and any(rank.seen_at > since for rank in self._others[host][1].ranks)

    def _read(self) -> None:
        for key, value in self._coordinator.read(STATUSES).items():
            host = key.removeprefix(STATUSES)
            if host != self._host and (host not in self._others or self._others[host][0] != value):
                self._others[host] = value, unpack(value)
                self._awaited.discard(host)

    def _merged(self, hosts: Collection[Host]) -> Status:
        return merge(
            [read_statuses(self._directory), *(one for host, (_, one) in self._others.items() if host in hosts)]
        )

    def share(self, content: bytes) -> None:
        """Leave the record in etcd from time to time, for the rank that goes on with it if this host is lost."""
        now = time.monotonic()
        if self._others and self._has_etcd() and now - self._shared_at >= backoff_s(now - self._began, LONGEST_S):
            self._shared_at = now
            with _without_etcd():
                self._coordinator.write({RECORD: zlib.compress(content)})

    def shared(self) -> bytes | None:
        """Return the record that another rank of this attempt has left, or None. Raises CoordinatorError."""
        value = self._coordinator.read(RECORD).get(RECORD)
        return None if value is None else zlib.decompress(value)


@contextmanager
def _without_etcd() -> Iterator[None]:
    """Go on if etcd fails: the record then has older figures."""
    try:
        yield
    except TaskgraphError as error:
        log.debug("the record is kept without etcd: %s", error)

"""The interface of the coordination service that the sidecar uses.

Keys are relative to the job (``"status"``, ``"hosts/n1"``); values are bytes. Every write requires that the key ``run``
still holds the id of this attempt, so a rank of an earlier one cannot change anything.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Protocol

from taskgraph.data_classes import dataclass


@dataclass(frozen=True, slots=True)
class Put:
    """`key` has a new value."""

    key: str
    value: bytes


@dataclass(frozen=True, slots=True)
class Deleted:
    """`key` is gone: deleted, or its lease expired."""

    key: str


@dataclass(frozen=True, slots=True)
class Resync:
    """All keys that exist now, because events may have been missed. The first event of a watch is always a Resync."""

    entries: Mapping[str, bytes]
    why: str


@dataclass(frozen=True, slots=True)
class Unreachable:
    """No endpoint answers; the watch keeps trying. Sent once per outage, when it begins."""

    why: str


@dataclass(frozen=True, slots=True)
class Reachable:
    """The outage has ended. The missed events follow, or a Resync does."""


KeyEvent = Put | Deleted | Resync | Unreachable | Reachable


class Coordinator(Protocol):
    """A small transactional store with a watch, for one attempt of one job. Any thread may call any method."""

    @property
    def full(self) -> str:
        """The reason if the last write failed for lack of space; else empty."""

    def claim(self, attempt_id: str) -> None:
        """Claim the name of the job for an attempt, and remove the keys of the one before.

        Raises
        ------
        UsageError
            A run of this name is alive: one of its hosts still holds its lease.
        CoordinatorUnreachable
        """

    def read(self, prefix: str = "") -> Mapping[str, bytes]:
        """Return every key below `prefix` with its value, all of them from one moment."""

    def write(self, entries: Mapping[str, bytes], *, absent: Collection[str] = (), lease: int | None = None) -> bool:
        """Write all entries in one transaction, if none of the keys in `absent` exists.

        Wait until the coordinator can no longer lose them, except for those that are written again if it does
        (`etcd_keys.is_rewritten_if_lost`).

        Returns
        -------
        bool
            False if a key of `absent` exists; then nothing was written.

        Raises
        ------
        RunReplaced, RunWiped
            The key ``run`` does not hold the id of this attempt any more.
        CoordinatorUnreachable
            No answer within the time limit. The entries may have been written or not.
        """

    def remove_run(self) -> bool:
        """Remove every key of this run if it is still the current one. Return False if a host still holds its lease."""

    def grant(self, ttl_s: float) -> int:
        """Grant a lease of `ttl_s` seconds, rounded up to full seconds, and return its id."""

    def renew(self, lease: int) -> bool:
        """Renew a lease for its full time. Return False if it has expired."""

    def revoke(self, lease: int) -> None:
        """Revoke a lease now, which deletes its keys."""

    def events(self, timeout_s: float) -> Sequence[KeyEvent]:
        """Return the events since the last call, in order; wait up to `timeout_s` seconds for the first.

        The first call starts the watch. Only one thread may call this method.
        """

    def watch_inventories(self) -> None:
        """Extend the watch to the inventories of the hosts, which may take a Resync. Idempotent."""

    def wake(self) -> None:
        """Make a waiting `events` return at once with the events so far."""

    def close(self) -> None:
        """Stop the watch and close the connection. Idempotent."""

"""The coordinator of a job in etcd. Its keys lie below ``/taskgraph/<job>/``.

Every write is one transaction that compares the key ``run`` first. A write that gets no answer is repeated. If the
repetition finds its own values in etcd, the first attempt has succeeded.
"""

from __future__ import annotations

import logging
import math
import re
import threading
import time
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from taskgraph.core.etcd.access import EtcdAccess
from taskgraph.core.etcd.channel import EtcdAnswer, EtcdChannel, pauses_between_attempts
from taskgraph.core.etcd.coordinator import KeyEvent
from taskgraph.core.etcd.watch import COMMON_KEYS, Beginning, EtcdWatch, EventQueue, View, read_view
from taskgraph.core.protocol.attempts import are_of_one_run
from taskgraph.core.protocol.etcd_keys import HOSTS, RUN, UNWATCHED, is_rewritten_if_lost
from taskgraph.errors import (
    CoordinatorError,
    CoordinatorFull,
    CoordinatorUnreachable,
    RunReplaced,
    RunWiped,
    UsageError,
)

log = logging.getLogger(__name__)

_MOST_OPERATIONS = 128  # etcd's default limit for one transaction (--max-txn-ops)
_MOST_ABSENCES = 32  # that limit covers comparisons too, and they leave less of it to nested transactions


class EtcdCoordinator:
    """A `taskgraph.core.etcd.coordinator.Coordinator` on one etcd. It connects at the first call.

    Parameters
    ----------
    access
        Endpoints and credentials of etcd. Its `timeout_s` limits each operation.
    job
        The job's name.
    attempt_id
        The attempt, if another process has claimed the name for it. None if this process will call `claim`, or only
        reads.
    is_early
        Whether the watch leaves out the leases until the attempt has started. Else each new lease is an event for each
        keeper.
    """

    def __init__(self, access: EtcdAccess, job: str, attempt_id: str | None = None, *, is_early: bool = False) -> None:
        self._job = job
        self._endpoints, self._timeout_s = access.endpoints, access.timeout_s
        self._attempt_id = attempt_id
        self._prefix = f"/taskgraph/{job}/".encode()
        self._channel = EtcdChannel(access, self._prefix)
        self._rpc = self._channel.rpc
        self._inbox = EventQueue()
        self._watch: EtcdWatch | None = None
        self._beginning = Beginning(awaited=attempt_id if is_early else None)
        self._watches_inventories = False
        self._closing = threading.Lock()
        self.full = ""

    def claim(self, attempt_id: str) -> None:
        """Claim the name of the job for an attempt, and remove the keys of the one before."""
        self._warn_of_releases_that_corrupt()
        for pause in pauses_between_attempts():
            found = {self._key(kv): kv for kv in self._range("").kvs}
            current = found.get(RUN)
            if current is None or current.value != attempt_id.encode():
                inherits = current is not None and are_of_one_run(attempt_id, current.value.decode(errors="replace"))
                if not inherits:
                    self._refuse_where_alive(found)
                if not self._take_over(attempt_id, current.mod_revision if current is not None else 0, inherits):
                    self._channel.pause(pause)  # another process has changed the keys: read them again
                    continue
            self._attempt_id = attempt_id
            return

    def read(self, prefix: str = "") -> Mapping[str, bytes]:
        """Return every key below `prefix` with its value, all of them from one moment."""
        return {self._key(kv): kv.value for kv in self._range(prefix).kvs}

    def write(self, entries: Mapping[str, bytes], *, absent: Collection[str] = (), lease: int | None = None) -> bool:
        """Write all entries in one transaction, if none of the keys in `absent` exists."""
        puts = [
            self._rpc.RequestOp(
                request_put=self._rpc.PutRequest(key=self._full(key), value=value, lease=0 if lease is None else lease)
            )
            for key, value in entries.items()
        ]
        must_last = not all(is_rewritten_if_lost(key, self._watches_inventories) for key in entries)
        succeeded, repeated = self._transact(puts, absent, must_last=must_last)
        return succeeded or (repeated and self._was_written(entries, absent))

    def remove_run(self) -> bool:
        """Remove every key of this run if it is still the current one. Return False if a host still holds its lease."""
        everything = self._deletion(self._prefix, _end_of(self._prefix))
        try:
            return self._transact([everything], [HOSTS], must_last=True)[0]
        except (RunReplaced, RunWiped):
            return True

    def grant(self, ttl_s: float) -> int:
        """Grant a lease of `ttl_s` seconds, rounded up to full seconds, and return its id."""
        request = self._rpc.LeaseGrantRequest(TTL=math.ceil(ttl_s))
        return int(self._call("Lease.LeaseGrant", request).message.ID)

    def renew(self, lease: int) -> bool:
        """Renew a lease for its full time. Return False if it has expired."""
        request = self._rpc.LeaseKeepAliveRequest(ID=lease)
        return bool(self._channel.call("Lease.LeaseKeepAlive", request).message.TTL > 0)

    def revoke(self, lease: int) -> None:
        """Revoke a lease now, which deletes its keys."""
        try:
            self._channel.call("Lease.LeaseRevoke", self._rpc.LeaseRevokeRequest(ID=lease))
        except CoordinatorError as error:
            if "lease not found" not in str(error):
                raise

    def events(self, timeout_s: float) -> Sequence[KeyEvent]:
        """Return the events since the last call, in order; wait up to `timeout_s` seconds for the first.

        Raises
        ------
        UsageError, CoordinatorError
            etcd has refused the watch permanently. An outage raises nothing; it is an event.
        """
        self._watching()
        return self._inbox.take(timeout_s)

    def view(self) -> View:
        """Return the keys that every sidecar watches, for `watch_from`."""
        while (view := read_view(self._channel, self._prefix, COMMON_KEYS, once=False)) is None:
            pass  # etcd has restarted
        return view

    def watch_from(self, view: View, delay_s: float) -> None:
        """Let the watch begin with keys that another process has read, and connect after `delay_s` seconds."""
        self._beginning = Beginning(view, delay_s)

    def watch_inventories(self) -> None:
        """Extend the watch to the inventories of the hosts, with a Resync. Idempotent."""
        if not self._watches_inventories:
            self._watches_inventories = True
            self._watching().extend(("", UNWATCHED))

    def _watching(self) -> EtcdWatch:
        with self._closing:
            if self._watch is None:
                self._watch = EtcdWatch(self._channel, self._prefix, self._inbox, self._beginning)
            return self._watch

    def wake(self) -> None:
        """Make a waiting `events` return at once with the events so far; if none waits, the next call does."""
        self._inbox.wake()

    def close(self) -> None:
        """Stop the watch and close the connection. Idempotent."""
        self._channel.close()
        with self._closing:
            if self._watch is not None:
                self._watch.close()
        self._inbox.fail(CoordinatorError("the connection to etcd is closed"))

    def _transact(self, operations: Sequence[Any], absent: Collection[str], *, must_last: bool) -> tuple[bool, bool]:
        """Execute `operations` if the run is still the current one and no key of `absent` exists.

        A name in `absent` that ends with a slash stands for all keys below it.

        Returns
        -------
        tuple[bool, bool]
            Whether the operations were executed, and whether an earlier attempt may have been executed too.
        """
        keys = [self._full(key) for key in absent]
        if len(keys) > _MOST_ABSENCES:
            return self._transact_after_reading(operations, keys, must_last=must_last)
        absences = [self._is_absent(key, _end_of(key) if key.endswith(b"/") else b"") for key in keys]
        answer = self._execute_if(absences, operations, must_last=must_last)
        return bool(answer.message.succeeded), answer.repeated

    def _transact_after_reading(
        self, operations: Sequence[Any], absent: Sequence[bytes], *, must_last: bool
    ) -> tuple[bool, bool]:
        """Do the same as `_transact` with more absent keys than etcd compares, as when a large host is lost.

        This process looks for the keys itself. The transaction then only compares that no key was created in their
        directories since that read. If another key was, the two steps are repeated.
        """
        rpc, repeated = self._rpc, False
        directories = sorted({key[: key.rindex(b"/") + 1] for key in absent})
        if len(directories) > _MOST_ABSENCES:
            directories = [self._prefix]
        ranges = [{"key": directory, "range_end": _end_of(directory)} for directory in directories]
        reads = [rpc.RequestOp(request_range=rpc.RangeRequest(**keys, keys_only=True)) for keys in ranges]
        single, below = set(absent), tuple(key for key in absent if key.endswith(b"/"))
        deadline, pauses = time.monotonic() + self._timeout_s, pauses_between_attempts()
        while time.monotonic() < deadline:
            read = self._execute_if([], reads, must_last=False).message
            found = [kv.key for response in read.responses for kv in response.response_range.kvs]
            if any(key in single or key.startswith(below) for key in found):
                return False, repeated
            older = {"target": rpc.Compare.CREATE, "result": rpc.Compare.LESS}
            unchanged = [rpc.Compare(**keys, **older, create_revision=read.header.revision + 1) for keys in ranges]
            answer = self._execute_if(unchanged, operations, must_last=must_last)
            repeated = repeated or answer.repeated
            if answer.message.succeeded:
                return True, repeated
            self._channel.pause(next(pauses))
        raise CoordinatorUnreachable(self._endpoints, self._timeout_s, "other processes keep creating keys")

    def _execute_if(self, conditions: Sequence[Any], operations: Sequence[Any], *, must_last: bool) -> EtcdAnswer:
        """Execute one transaction if the conditions hold. Raises RunReplaced or RunWiped if the run is not current."""
        rpc = self._rpc
        compare = [self._run_is_ours(), *conditions]
        look = rpc.RequestOp(request_range=rpc.RangeRequest(key=self._full(RUN)))
        request = rpc.TxnRequest(compare=compare, success=self._grouped(operations, len(compare)), failure=[look])
        answer = self._call("KV.Txn", request, must_last=must_last)
        if not answer.message.succeeded:
            self._check_run(answer.message.responses[0].response_range.kvs)
        return answer

    def _call(self, method: str, request: Any, *, must_last: bool = True) -> EtcdAnswer:
        """Call a method that writes, and record in `full` whether etcd has run out of space."""
        try:
            answer = (self._channel.call_lasting if must_last else self._channel.call)(method, request)
        except CoordinatorFull as error:
            self.full = str(error)
            raise
        self.full = ""
        return answer

    def _grouped(self, operations: Sequence[Any], comparisons: int) -> Sequence[Any]:
        """Split operations that exceed the limit of one transaction into nested transactions, which stay atomic."""
        if len(operations) <= _MOST_OPERATIONS:
            return operations
        groups = max(comparisons, _MOST_OPERATIONS // 2)
        size = _MOST_OPERATIONS - groups  # etcd adds the operations of both levels
        if size < 1 or size * groups < len(operations):
            return operations  # etcd may have a higher limit; else it returns an error
        parts = (operations[first : first + size] for first in range(0, len(operations), size))
        return [self._rpc.RequestOp(request_txn=self._rpc.TxnRequest(success=part)) for part in parts]

    def _was_written(self, entries: Mapping[str, bytes], absent: Collection[str]) -> bool:
        """Return True if an earlier attempt of the same write has created the keys that should be absent."""
        marks = [key for key in entries if key in absent] or list(entries)
        now = self.read()
        return all(now.get(key) == entries[key] for key in marks)

    def _check_run(self, found: Sequence[Any]) -> None:
        if not found:
            raise RunWiped(f"the keys of job {self._job!r} are gone: etcd lost its data, or the run was removed")
        if found[0].value.decode() != self._attempt_id:
            raise RunReplaced(f"another run of job {self._job!r} has taken over: {found[0].value.decode()}")

    def _refuse_where_alive(self, found: Mapping[str, Any]) -> None:
        hosts = sorted({key.split("/")[1] for key in found if key.startswith(HOSTS)})
        if hosts:
            raise UsageError(
                f"name={self._job!r} is taken: a run of this name is alive on {', '.join(hosts)}; end that run or give "
                "this job another name (after a kill, the name is free when the lease has expired, within seconds)"
            )

    def _take_over(self, attempt_id: str, mod_revision: int, inherits: bool) -> bool:
        """Replace every key of the job by the key ``run``.

        Return False if another process has changed ``run``, or if a host has registered meanwhile. Hosts of an earlier
        attempt of the same run do not count, because this transaction fences them.
        """
        rpc = self._rpc
        run_key, hosts = self._full(RUN), self._full(HOSTS)
        request = rpc.TxnRequest(
            compare=[
                rpc.Compare(key=run_key, target=rpc.Compare.MOD, result=rpc.Compare.EQUAL, mod_revision=mod_revision),
                *([] if inherits else [self._is_absent(hosts, _end_of(hosts))]),
            ],
            success=[  # a transaction may not delete and put the same key, so the deletions leave it out
                self._deletion(self._prefix, run_key),
                self._deletion(run_key + b"\0", _end_of(self._prefix)),
                rpc.RequestOp(request_put=rpc.PutRequest(key=run_key, value=attempt_id.encode())),
            ],
        )
        return bool(self._channel.call_lasting("KV.Txn", request).message.succeeded)

    def _run_is_ours(self) -> Any:
        if self._attempt_id is None:
            raise UsageError(
                f"the coordinator of job {self._job!r} has no run: call claim(), or pass attempt_id= to the constructor"
            )
        compare = self._rpc.Compare
        return compare(key=self._full(RUN), target=compare.VALUE, result=compare.EQUAL, value=self._attempt_id.encode())

    def _is_absent(self, key: bytes, end: bytes = b"") -> Any:
        compare = self._rpc.Compare
        return compare(key=key, range_end=end, target=compare.CREATE, result=compare.EQUAL, create_revision=0)

    def _deletion(self, key: bytes, end: bytes = b"") -> Any:
        return self._rpc.RequestOp(request_delete_range=self._rpc.DeleteRangeRequest(key=key, range_end=end))

    def _range(self, prefix: str) -> Any:
        key = self._full(prefix)
        return self._channel.call("KV.Range", self._rpc.RangeRequest(key=key, range_end=_end_of(key))).message

    def _full(self, key: str) -> bytes:
        return self._prefix + key.encode()

    def _key(self, kv: Any) -> str:
        key: str = kv.key[len(self._prefix) :].decode()
        return key

    def _warn_of_releases_that_corrupt(self) -> None:
        try:
            members = len(self._channel.call("Cluster.MemberList", self._rpc.MemberListRequest()).message.members)
            version = self._channel.call("Maintenance.Status", self._rpc.StatusRequest()).message.version
        except CoordinatorUnreachable:
            raise
        except (
            CoordinatorError,
            UsageError,
        ) as error:  # not every user has permission for this
            log.debug("cannot read the version of etcd: %s", error)
            return
        if members > 1 and re.fullmatch(r"3\.5\.[0-2]", version):
            log.warning(
                "etcd %s can corrupt its data when it has several members (%d): use 3.5.3 or newer", version, members
            )


def _end_of(prefix: bytes) -> bytes:
    """Return the first key after all keys that begin with `prefix`. The last byte of `prefix` must not be 0xff."""
    return prefix[:-1] + bytes([prefix[-1] + 1])

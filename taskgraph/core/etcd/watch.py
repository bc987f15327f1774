"""A watch on the keys of one job that never loses an event silently.

After an outage the watch resumes at the revision after the last delivered event, so no event is lost. It delivers an
event only when etcd can no longer lose it, which a later read confirms (`taskgraph.core.protocol.outage.is_lasting`).
Tombstones and inventories are delivered at once, which saves two reads in each recovery: sidecars write them again if
they are lost (`taskgraph.core.protocol.etcd_keys.is_rewritten_if_lost`).

If etcd has compacted the revision, or may have lost what was delivered, the watch reads all keys again and sends them
as a `Resync`.

An etcd whose data were deleted keeps its cluster id, and its revisions soon catch up. The watch recognizes it by the
key ``run``: by its value and by the revision that created it.
"""

from __future__ import annotations

import json
import threading
import time
import zlib
from collections import deque
from collections.abc import Sequence
from typing import Any

import grpc

from taskgraph.core.etcd.channel import EtcdChannel, describe, pauses_between_attempts
from taskgraph.core.etcd.coordinator import Deleted, KeyEvent, Put, Reachable, Resync, Unreachable
from taskgraph.core.protocol.etcd_keys import HOSTS, INVENTORIES, RUN, STARTED, is_rewritten_if_lost
from taskgraph.core.protocol.outage import is_lasting
from taskgraph.core.system.once import shared_logger
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import CoordinatorError, CoordinatorUnreachable, UsageError

log = shared_logger(__name__, among_hosts=False)

Keys = tuple[str, str]
"""The first of a range of keys, and the first one behind it."""
COMMON_KEYS: Keys = "", INVENTORIES


class EventQueue:
    """A queue of events from the thread of a watch to the thread that calls `events`."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._events: deque[KeyEvent] = deque()
        self._woken = False
        self._error: Exception | None = None

    def put(self, *events: KeyEvent) -> None:
        """Add events, in order."""
        with self._changed:
            self._events.extend(events)
            self._changed.notify_all()

    def fail(self, error: Exception) -> None:
        """Make every later `take` raise `error`, after the events that are already queued."""
        with self._changed:
            self._error = error
            self._changed.notify_all()

    def wake(self) -> None:
        """Make the waiting `take` return at once, or the next one if none waits."""
        with self._changed:
            self._woken = True
            self._changed.notify_all()

    def take(self, timeout_s: float) -> Sequence[KeyEvent]:
        """Return all queued events; wait up to `timeout_s` seconds for the first."""
        with self._changed:
            self._changed.wait_for(lambda: self._events or self._woken or self._error, timeout_s)
            self._woken = False
            if self._error is not None and not self._events:
                raise self._error
            events = list(self._events)
            self._events.clear()
            return events


class View(NamedTuple):
    """The keys of a job at a revision that etcd can no longer lose, and the value and creation of the key ``run``."""

    entries: dict[str, bytes]
    revision: int
    run: tuple[bytes, int] | None

    def encode(self) -> bytes:
        """Return the value of the key ``started``. Each keeper gets it, so the leases come without their values."""
        assert self.run is not None
        entries = {key: "" if key.startswith(HOSTS) else value.hex() for key, value in self.entries.items()}
        return zlib.compress(json.dumps([entries, self.revision, self.run[1]]).encode())

    @classmethod
    def decode(cls, value: bytes) -> View:
        """Read the value of that key."""
        texts, revision, created = json.loads(zlib.decompress(value))
        entries = {key: bytes.fromhex(text) for key, text in texts.items()}
        return cls(entries, revision, (entries[RUN], created))


class Beginning(NamedTuple):
    """How a watch begins.

    Attributes
    ----------
    view
        The keys, if another process has read them.
    delay_s
        How long to wait before the first call, in seconds.
    awaited
        An attempt. Until it has started, only the keys from ``run`` on are watched. Then the watch goes on from the
        view in the key ``started``.
    """

    view: View | None = None
    delay_s: float = 0.0
    awaited: str | None = None


def read_view(channel: EtcdChannel, prefix: bytes, keys: Keys, *, once: bool) -> View | None:
    """Read keys below `prefix`. Return None if etcd has restarted meanwhile."""
    first, end = (prefix + key.encode() for key in keys)
    found = channel.call("KV.Range", channel.rpc.RangeRequest(key=first, range_end=end), once=once).message
    if not channel.is_lasting(found.header, once=once):
        return None
    run = next(((kv.value, kv.create_revision) for kv in found.kvs if kv.key == prefix + RUN.encode()), None)
    return View({kv.key[len(prefix) :].decode(): kv.value for kv in found.kvs}, found.header.revision, run)


class EtcdWatch:
    """A thread that watches keys below `prefix` and puts their events into `inbox`, until it is closed."""

    def __init__(self, channel: EtcdChannel, prefix: bytes, inbox: EventQueue, beginning: Beginning) -> None:
        view, delay_s, self._awaited = beginning
        self._channel = channel
        self._prefix = prefix
        self._keys = self._wanted_keys = COMMON_KEYS if self._awaited is None else (RUN, INVENTORIES)
        self._inbox = inbox
        self._revision: int | None = None  # the last delivered revision; None: read all keys again
        self._resync_reason = "start"
        self._announced: View | None = None  # in the key started, and not delivered yet
        self._run: tuple[bytes, int] | None = None  # value of the key run and the revision that created it
        self._unsure: int | None = None  # the raft term of delivered events that etcd may still lose
        self._outage = False
        self._closed = False
        self._stream: Any = None
        if view is not None:
            self._deliver(view)
        self._thread = threading.Thread(target=self._follow, args=(delay_s,), name="taskgraph-watch", daemon=True)
        self._thread.start()

    def extend(self, keys: Keys) -> None:
        """Watch more keys, beginning with a Resync."""
        self._wanted_keys = keys
        self._cancel()

    def close(self) -> None:
        """End the thread. The caller must close the channel too, before or after."""
        self._closed = True
        self._cancel()
        if self._thread is not threading.current_thread():
            self._thread.join(5.0)

    def _cancel(self) -> None:
        if (stream := self._stream) is not None:
            stream.cancel()

    @property
    def _is_cancelled(self) -> bool:
        return self._closed or self._keys != self._wanted_keys

    def _follow(self, delay_s: float) -> None:
        self._channel.pause(delay_s)
        pauses = pauses_between_attempts()
        while not self._closed:
            begin = time.monotonic()
            try:
                self._catch_up()
                self._stream_events()
            except CoordinatorUnreachable as error:
                self._report_outage(str(error))
            except (CoordinatorError, UsageError) as error:
                if not self._closed:
                    self._inbox.fail(error)
                return
            if time.monotonic() - begin > 1:
                pauses = pauses_between_attempts()
            if not self._is_cancelled:
                self._channel.pause(next(pauses))

    def _catch_up(self) -> None:
        """Make sure that an endpoint answers and that `_revision` belongs to its data."""
        if self._keys != self._wanted_keys:
            self._keys, self._revision, self._resync_reason = self._wanted_keys, None, "more keys are watched"
            view, self._announced = self._announced, None
            if view is not None and self._keys == COMMON_KEYS:
                self._deliver(view)
        if self._revision is not None:
            self._check_store()
        while self._revision is None:
            if (view := read_view(self._channel, self._prefix, self._keys, once=True)) is not None:
                self._report_reachable()
                self._deliver(view)

    def _deliver(self, view: View) -> None:
        self._run, self._revision, self._unsure = view.run, view.revision, None
        if STARTED in view.entries:  # perhaps long ago, so the keys are read
            self._note_start(None)
        self._inbox.put(Resync(view.entries, self._resync_reason))

    def _note_start(self, announced: bytes | None) -> None:
        if self._awaited is not None and self._run is not None and self._run[0] == self._awaited.encode():
            self._announced = None if announced is None else View.decode(announced)
            self._awaited, self._wanted_keys = None, COMMON_KEYS

    def _check_store(self) -> None:
        """Start over if etcd has lost the data that `_revision` belongs to."""
        request = self._channel.rpc.RangeRequest(key=self._prefix + RUN.encode())
        found = self._channel.call("KV.Range", request, once=True).message
        run = next(((kv.value, kv.create_revision) for kv in found.kvs), None)
        assert self._revision is not None
        if found.header.revision < self._revision:
            self._start_over(f"etcd went back from revision {self._revision} to {found.header.revision}")
        elif run != self._run:
            self._start_over("the key run has changed" if run else "the key run is gone")
        elif self._unsure is not None and not is_lasting(self._unsure, found.header.raft_term):
            self._start_over("etcd has restarted, and may have lost its last changes")

    def _start_over(self, why: str) -> None:
        log.warning("reading every key of the job again: %s", why)
        self._revision, self._resync_reason = None, why

    def _stream_events(self) -> None:
        """Deliver events until the stream breaks."""
        endpoint = self._channel.endpoint()
        try:
            metadata = self._channel.metadata(endpoint, 2.0)
            self._stream = endpoint.method("Watch.Watch")(self._create_request(), metadata=metadata)
            if self._is_cancelled:  # perhaps before there was a stream to cancel
                return
            for response in self._stream:
                if not self._take(response) or self._is_cancelled:
                    return
        except grpc.RpcError as error:
            if not self._is_cancelled:
                log.debug("the watch broke: %s", describe(error))
                self._channel.failed(endpoint, error, "Watch.Watch")
        except ValueError:  # gRPC raises this if the channel was closed meanwhile
            self._closed = True
        finally:
            self._cancel()

    def _create_request(self) -> Any:
        rpc = self._channel.rpc
        assert self._revision is not None
        first, end = (self._prefix + key.encode() for key in self._keys)
        create = rpc.WatchCreateRequest(key=first, range_end=end, start_revision=self._revision + 1)
        return rpc.WatchRequest(create_request=create)

    def _take(self, response: Any) -> bool:
        """Deliver the events of one response. Return False if the stream must be opened again."""
        if response.compact_revision:
            self._start_over(f"etcd compacted its history up to revision {response.compact_revision}")
            return False
        if response.canceled:
            if "permission denied" in response.cancel_reason:
                raise UsageError(
                    "the etcd user has no permission to watch: grant its role 'readwrite' with the prefix /taskgraph/"
                )
            log.info("etcd ended the watch: %s", response.cancel_reason)
            return False
        if response.created:
            self._check_store()  # only now: data that are deleted after this break the stream
            if self._revision is None:
                return False
            self._report_reachable()
        if response.events:
            # The header's revision may be higher than that of events that are still to come, so only events count.
            revision = max(event.kv.mod_revision for event in response.events)
            if all(is_rewritten_if_lost(self._key(event.kv)) for event in response.events):
                self._unsure = response.header.raft_term
            elif self._channel.is_lasting(response.header, revision, once=True):
                self._unsure = None
            else:
                return False  # etcd has restarted, and may have lost these events
            self._inbox.put(*(self._event(event) for event in response.events))
            self._revision = revision
        return True

    def _event(self, event: Any) -> KeyEvent:
        key = self._key(event.kv)
        deleted = event.type == event.DELETE
        if key == RUN:
            self._run = None if deleted else (event.kv.value, event.kv.create_revision)
        elif key == STARTED and not deleted:
            self._note_start(event.kv.value)
        return Deleted(key) if deleted else Put(key, event.kv.value)

    def _key(self, kv: Any) -> str:
        key: str = kv.key[len(self._prefix) :].decode()
        return key

    def _report_outage(self, why: str) -> None:
        if not self._outage:
            self._outage = True
            self._inbox.put(Unreachable(why))

    def _report_reachable(self) -> None:
        if self._outage:
            self._outage = False
            self._inbox.put(Reachable())

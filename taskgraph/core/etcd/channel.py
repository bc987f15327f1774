"""gRPC calls to etcd, with failover between endpoints, a valid token and a time limit.

Each endpoint has its own gRPC channel. Calls use the current endpoint until it fails. etcd may have executed a call
that failed, so each answer records whether the call was repeated.

Every call runs on the thread that makes it, and every stream has one request and many responses. With several requests
gRPC would run its own threads for the stream. If the interpreter ended while such a thread held the stream's lock, the
finalizer of the stream would wait forever.
"""

from __future__ import annotations

import logging
import os
import random
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from taskgraph.data_classes import NamedTuple

# User code may fork. gRPC's support for that only prints warnings here, and a forked child uses none of our channels.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

import grpc
import grpc.experimental

from taskgraph.core.etcd import bridge as etcd_bridge
from taskgraph.core.etcd.access import EtcdAccess
from taskgraph.core.protocol import outage
from taskgraph.core.system.addresses import held_socket
from taskgraph.errors import CoordinatorError, CoordinatorFull, CoordinatorUnreachable, UsageError

log = logging.getLogger(__name__)

LONGEST_PAUSE_S = 0.5

_OPTIONS = [
    ("grpc.keepalive_time_ms", 10_000),  # etcd closes connections that ping more often than every 5 s
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.http2.max_pings_without_data", 0),  # a healthy watch may have no events for long, and must still ping
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 2_000),  # also limits one attempt to connect
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.use_local_subchannel_pool", 1),  # do not share connections with other channels
    ("grpc.enable_http_proxy", 0),  # the http_proxy of a login shell is not for hosts of the cluster
    ("grpc.enable_retries", 0),
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
    (grpc.experimental.ChannelOptions.SingleThreadedUnaryStream, 1),
]

_STREAMS = ("Watch.Watch", "Lease.LeaseKeepAlive")
"""Methods that are streams."""

_PASSING = {
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.INTERNAL,
    grpc.StatusCode.UNKNOWN,
    grpc.StatusCode.ABORTED,
}


class EtcdAnswer(NamedTuple):
    """The response of etcd, and whether an earlier attempt may have been executed too."""

    message: Any
    repeated: bool


class Endpoint:
    """One address of etcd and its gRPC channel."""

    def __init__(self, address: str, access: EtcdAccess, rpc: Any) -> None:
        self.address = address
        self._held: int | None = None
        if address.startswith("unix:"):
            with suppress(OSError):  # the directory is gone: the first call fails
                path, self._held = held_socket(address)
                address = f"unix:{path}"
        if access.ca is None:
            self.channel = grpc.insecure_channel(address, options=_OPTIONS)
        else:
            credentials = grpc.ssl_channel_credentials(*(_pem(part) for part in (access.ca, access.key, access.cert)))
            self.channel = grpc.secure_channel(address, credentials, options=_OPTIONS)
        self._stubs = {
            service: getattr(rpc, f"{service}Stub")(self.channel)
            for service in ("KV", "Lease", "Auth", "Cluster", "Maintenance")
        }
        self._streams = {name: self._stream(name, rpc) for name in _STREAMS}

    def method(self, name: str) -> Any:
        """Return the function that calls a method such as ``"KV.Range"``."""
        if name in self._streams:
            return self._streams[name]
        service, method = name.split(".")
        return getattr(self._stubs[service], method)

    def close(self) -> None:
        """Close the channel, which ends its calls. Idempotent."""
        self.channel.close()
        if self._held is not None:
            os.close(self._held)
            self._held = None

    def _stream(self, name: str, rpc: Any) -> Any:
        _, method = name.split(".")
        return self.channel.unary_stream(
            f"/etcdserverpb.{name.replace('.', '/')}",
            request_serializer=getattr(rpc, f"{method}Request").SerializeToString,
            response_deserializer=getattr(rpc, f"{method}Response").FromString,
        )


class EtcdChannel:
    """A connection to an etcd with one or more members. Safe to use from any thread.

    Parameters
    ----------
    access
        Endpoints and credentials of etcd.
    readable
        A key that the user has permission to read. It need not exist.
    """

    def __init__(self, access: EtcdAccess, readable: bytes = b"/taskgraph/") -> None:
        self.rpc = etcd_bridge.load()
        self._access = access
        self._readable = readable
        self._seen = self._lasting = (0, 0)  # (term, revision) of the last read, and of what is surely in the log
        self._lock = threading.Lock()
        self._endpoints = [Endpoint(address, access, self.rpc) for address in access.endpoints]
        self._current = 0
        self._token: str | None = None
        self._answered = False
        self._closed = threading.Event()

    def call(self, method: str, request: Any, *, timeout_s: float | None = None, once: bool = False) -> EtcdAnswer:
        """Call `method` until an endpoint answers.

        Parameters
        ----------
        method
            The method, such as ``"KV.Range"``. `request` is a message of its request type.
        timeout_s
            The limit for all attempts together, in seconds; None: the limit of the access.
        once
            Fail when every endpoint has failed once.

        Raises
        ------
        CoordinatorUnreachable
            No endpoint answered in time. The subclass `CoordinatorFull`: etcd has no space left.
        UsageError
            The user, the password or the permissions are wrong.
        CoordinatorError
            etcd refused the request for another reason, or this channel is closed.
        """
        begin = time.monotonic()
        end = begin + (self._access.timeout_s if timeout_s is None else timeout_s)
        pauses = pauses_between_attempts()
        failures, renewals = 0, 0
        while True:
            endpoint = self.endpoint()
            try:
                message = self._attempt(endpoint, method, request, end)
                self._answered = True
                return EtcdAnswer(message, failures > 0)
            except grpc.RpcError as error:
                self.failed(endpoint, error, method)
                reason = describe(error)
                if _token_is_stale(error) and renewals < 2:
                    renewals += 1
                    continue
            failures += 1
            round_over = failures % len(self._endpoints) == 0
            left = end - time.monotonic()
            if left <= 0 or (once and round_over):
                hint = self._hint(reason)
                raise CoordinatorUnreachable(self._access.endpoints, time.monotonic() - begin, reason + hint)
            if round_over:
                self._closed.wait(min(next(pauses), left))

    def call_lasting(self, method: str, request: Any) -> EtcdAnswer:
        """Call `method` like `call`, and return only when etcd can no longer lose the result."""
        end = time.monotonic() + self._access.timeout_s
        repeated = False
        while True:
            answer = self.call(method, request, timeout_s=end - time.monotonic())
            repeated = repeated or answer.repeated
            if self.is_lasting(answer.message.header, timeout_s=end - time.monotonic()):
                return EtcdAnswer(answer.message, repeated)
            repeated = True

    def is_lasting(
        self, header: Any, revision: int | None = None, *, timeout_s: float | None = None, once: bool = False
    ) -> bool:
        """Return True if etcd can no longer lose the data that came with `header` (`outage.is_lasting`).

        A read confirms everything that was received before the read began, including the revision that the previous
        read returned. So when many changes arrive at once, two reads confirm all of them. `timeout_s`, `once` and the
        errors are those of `call`.

        Parameters
        ----------
        header
            The header of an answer or of a message with events.
        revision
            The revision of the last event; None: the revision of the header.
        """
        received = (header.raft_term, header.revision if revision is None else revision)
        if received[0] == self._lasting[0] and received <= self._lasting:
            return True
        seen = self._seen
        request = self.rpc.RangeRequest(key=self._readable, keys_only=True)
        read = self.call("KV.Range", request, timeout_s=timeout_s, once=once).message.header
        self._seen = (read.raft_term, read.revision)
        if not outage.is_lasting(received[0], read.raft_term):
            return False
        self._lasting = max(received, seen) if outage.is_lasting(seen[0], read.raft_term) else received
        return True

    def endpoint(self) -> Endpoint:
        """Return the endpoint that calls use now."""
        return self._endpoints[self._current]

    def failed(self, endpoint: Endpoint, error: grpc.RpcError, method: str) -> None:
        """Switch to the next endpoint or renew the token after a failed call; raise an error if a retry cannot help."""
        if self._closed.is_set():
            raise CoordinatorError(f"the connection to etcd was closed during {method}") from error
        if _token_is_stale(error) and self._access.user is not None:
            with self._lock:
                self._token = None
            return
        if not _is_passing(error):
            raise self._refusal(error, method) from error
        with self._lock:
            if endpoint is self._endpoints[self._current] and len(self._endpoints) > 1:
                self._current = (self._current + 1) % len(self._endpoints)
                log.info(
                    "etcd at %s failed (%s), using %s now",
                    endpoint.address,
                    describe(error),
                    self.endpoint().address,
                )

    def metadata(self, endpoint: Endpoint, timeout_s: float) -> list[tuple[str, str]]:
        """Return the metadata of a call: the token of the user, and a flag that makes etcd fail without a leader."""
        leader = [("hasleader", "true")]
        if self._access.user is None:
            return leader
        token = self._token
        if token is None:
            request = self.rpc.AuthenticateRequest(name=self._access.user, password=self._access.password)
            token = endpoint.method("Auth.Authenticate")(request, timeout=timeout_s, metadata=leader).token
            self._token = token
        return [*leader, ("token", token)]

    def pause(self, seconds: float) -> None:
        """Wait for `seconds`, or until the channel is closed."""
        self._closed.wait(seconds)

    def close(self) -> None:
        """Close all channels, which ends the running calls. Idempotent."""
        self._closed.set()
        for endpoint in self._endpoints:
            endpoint.close()

    def _attempt(self, endpoint: Endpoint, method: str, request: Any, end: float) -> Any:
        if self._closed.is_set():
            raise CoordinatorError(f"the connection to etcd is closed: cannot call {method}")
        timeout = max(0.05, min(self._access.attempt_s, end - time.monotonic()))
        try:
            metadata = self.metadata(endpoint, timeout)
            function = endpoint.method(method)
            if method in _STREAMS:
                stream = function(request, timeout=timeout, metadata=metadata)
                answer = next(stream)
                with suppress(grpc.RpcError):
                    deque(stream, 0)  # to its end: gRPC never frees a stream that is only cancelled, some 15 KiB
                return answer
            return function(request, timeout=timeout, metadata=metadata)
        except (ValueError, StopIteration) as error:  # gRPC raises these if the channel was closed meanwhile
            raise CoordinatorError(f"the connection to etcd was closed during {method}: {error}") from error

    def _hint(self, reason: str) -> str:
        if "context canceled" in reason:
            return "; etcd's grpc-proxy ends every stream and cannot be used: list the etcd members instead"
        refused = ["BAD_CERTIFICATE", "CERTIFICATE_REQUIRED"]
        if self._access.cert is None:
            refused.append("TSI_DATA_CORRUPTED")  # what gRPC makes of the refusal where etcd speaks TLS 1.3
        if any(word in reason for word in refused):
            return "; etcd requires a client certificate signed by its authority: set etcd_cert and etcd_key"
        if self._answered or self._access.ca is not None or "closed" not in reason:
            return ""
        return "; if etcd uses TLS, set etcd_ca to the certificate of its authority"

    def _refusal(self, error: grpc.RpcError, method: str) -> Exception:
        details = describe(error)
        address, user = self.endpoint().address, self._access.user
        if "user name is empty" in details or (user is None and _token_is_stale(error)):
            return UsageError(f"etcd at {address} requires a user: set etcd_user and etcd_password_file")
        if "authentication failed" in details:
            return UsageError(f"etcd at {address} refused etcd_user={user!r}: wrong user or password")
        if "authentication is not enabled" in details:
            return UsageError(
                f"etcd at {address} has authentication disabled: remove etcd_user={user!r}, or enable authentication"
            )
        if error.code() == grpc.StatusCode.PERMISSION_DENIED:
            return UsageError(
                f"etcd_user={user!r} lacks permission at {address}: "
                "grant its role 'readwrite' with the prefix /taskgraph/"
            )
        if "database space exceeded" in details:
            return CoordinatorFull(address)
        if "too many operations" in details or "request is too large" in details:
            return CoordinatorError(
                f"etcd at {address} rejected a request of this size ({details}): start it with a higher "
                "--max-txn-ops and --max-request-bytes"
            )
        return CoordinatorError(f"etcd at {address} refused {method}: {details}")


def pauses_between_attempts() -> Iterator[float]:
    """Yield growing pauses in seconds, with jitter so that a thousand ranks do not retry at the same moment."""
    pause = 0.02
    while True:
        yield pause * random.SystemRandom().uniform(0.5, 1.5)  # the global generator is the program's
        pause = min(2 * pause, LONGEST_PAUSE_S)


def describe(error: grpc.RpcError) -> str:
    """Return a short description of a gRPC error."""
    code: str = error.code().name
    details = (error.details() or "").rpartition("last error: ")[2]
    details = details.removeprefix("UNKNOWN: ").removeprefix(f"{code}: ").strip()
    return f"{code}: {details[:300]}" if details else code


def _is_passing(error: grpc.RpcError) -> bool:
    if error.code() == grpc.StatusCode.RESOURCE_EXHAUSTED:
        return "too many requests" in (error.details() or "")
    return error.code() in _PASSING


def _token_is_stale(error: grpc.RpcError) -> bool:
    return error.code() == grpc.StatusCode.UNAUTHENTICATED or "revision of auth store is old" in (error.details() or "")


def _pem(text: str | None) -> bytes | None:
    return None if text is None else text.encode()

"""The agent of a pod: it exchanges reports with other pods, and starts Open MPI's daemon when pod 0 asks for it.

Pod 0 has a link to each other pod. Either end may open it: for 30 s DNS gives the old address of a pod that was
replaced, but the new pod finds the others at once. Each link has a thread.
"""

from __future__ import annotations

import json
import logging
import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from typing import Any

from taskgraph.errors import UsageError
from taskgraph.launch.kubernetes.daemon import daemon_arguments
from taskgraph.launch.kubernetes.identity import Identity
from taskgraph.launch.kubernetes.link import Link, check_credentials
from taskgraph.launch.pods import Pod

log = logging.getLogger(__name__)

REPORT_S = 0.5
_SILENT_S = 2.5
"""The seconds without a report after which a pod counts as unresponsive. That is less than a host's lease."""
_DROP_S = 10.0
_STRANGERS = 256
"""How many connections may be open that have not proved the Secret yet."""


class Agent:
    """The agent of this pod. It listens from its creation on, until `close`.

    Parameters
    ----------
    start_daemon
        Starts the daemon with these arguments, or raises UsageError.

    Attributes
    ----------
    me
        What it reports.

    Raises
    ------
    UsageError
        The Secret cannot be read, or the port is taken.
    """

    def __init__(self, identity: Identity, start_daemon: Callable[[Sequence[str]], None]) -> None:
        self.identity = identity
        self.me = Pod(
            uid=identity.uid, index=identity.index, address=identity.address, predecessors=identity.predecessors
        )
        self._report = self.me.encode()
        self._start_daemon = start_daemon
        self._lock = threading.Lock()
        self._heard: dict[Link, tuple[Pod, float]] = {}
        self._dialled: set[str] = set()
        self._strangers = threading.BoundedSemaphore(_STRANGERS)
        self._closed = threading.Event()
        try:
            check_credentials(identity.secret)
        except OSError as error:
            raise UsageError(f"the Secret in {identity.secret} cannot be used ({error}): apply the manifest") from error
        try:
            self._server = socket.create_server((identity.address, identity.port), backlog=_STRANGERS)
        except OSError as error:
            raise UsageError(f"the agent cannot listen at {identity.address}:{identity.port}: {error}") from error
        _spawn(self._serve)
        _spawn(self._search)

    def report(self, **changes: Any) -> None:
        """Change fields of `me`."""
        with self._lock:
            self.me = replace(self.me, **changes)
            self._report = self.me.encode()

    def pods(self) -> list[Pod]:
        """Return the pods that answer, this one included, by index. A pod other than pod 0 hears only of pod 0."""
        with self._lock:
            heard = [pod for pod, at in sorted(self._heard.values(), key=_age) if time.monotonic() - at < _SILENT_S]
        return [pod for _, pod in sorted({pod.index: pod for pod in [*heard, self.me]}.items())]

    def close(self) -> None:
        """Stop to listen and to report."""
        self._closed.set()
        with suppress(OSError):
            self._server.shutdown(socket.SHUT_RDWR)
        self._server.close()

    # ---- links that others open ----

    def _serve(self) -> None:
        while not self._closed.is_set():
            try:
                plain, _ = self._server.accept()
            except OSError:  # closed, or out of descriptors
                self._closed.wait(REPORT_S)
                continue
            if self._strangers.acquire(blocking=False):
                _spawn(self._answer, plain)
            else:
                plain.close()

    def _answer(self, plain: socket.socket) -> None:
        try:
            link = Link.accept(plain, self.identity.secret)
        except OSError as error:
            log.info("a connection was refused: %s", error)
            return
        finally:
            self._strangers.release()
        with closing(link), suppress(OSError, ValueError):
            first = link.receive(_DROP_S)
            request = json.loads(first)
            if isinstance(request, dict) and "daemon" in request:
                link.send(json.dumps(self._obey(request.get("uid"), str(request["daemon"]))))
            elif self._hear(link, first):
                self._converse(link)

    def _obey(self, uid: object, command: str) -> str:
        """Start a daemon. Return why not, or nothing."""
        if uid != self.identity.uid:
            return "it belongs to another Job"
        try:
            self._start_daemon(daemon_arguments(command))
        except UsageError as error:
            return str(error)
        return ""

    # ---- links that this pod opens ----

    def _search(self) -> None:
        while not self._closed.is_set():
            if self.me.index == 0:
                self._dial_all(_addresses(self.identity.service))
            elif len(self.pods()) == 1:
                self._dial_all(_addresses(self.identity.first))
            self._closed.wait(REPORT_S if len(self.pods()) == 1 else 4 * REPORT_S)

    def _dial_all(self, addresses: set[str]) -> None:
        run = self.me.run
        known = {address for _, address in run.members} if run is not None and self.me.index == 0 else set()
        with self._lock:
            linked = {pod.address for pod, _ in self._heard.values()}
            new = (addresses | known) - linked - self._dialled - {self.me.address}
            self._dialled |= new
        for address in new:
            _spawn(self._dial, address)

    def _dial(self, address: str) -> None:
        try:
            with suppress(OSError, ValueError):
                with closing(Link.dial(address, self.identity.port, self.identity.secret)) as link:
                    self._converse(link)
        finally:
            with self._lock:
                self._dialled.remove(address)

    # ---- both ----

    def _converse(self, link: Link) -> None:
        """Send and receive reports until the other end is gone, silent, or replaced."""
        heard_at, due = time.monotonic(), 0.0
        try:
            while not self._closed.is_set() and (now := time.monotonic()) - heard_at < _DROP_S:
                if now >= due:
                    link.send(self._report)
                    due = now + REPORT_S
                with suppress(TimeoutError):
                    if not self._hear(link, link.receive(due - now)):
                        return
                    heard_at = time.monotonic()
        finally:
            with self._lock:
                self._heard.pop(link, None)

    def _hear(self, link: Link, report: str) -> bool:
        """Note a report. Return False if it is from a pod that this one has nothing to do with."""
        pod = Pod.decode(report)
        with self._lock:
            others = (other for other, _ in self._heard.values() if other.index == pod.index)
            is_replaced = any(other.predecessors > pod.predecessors for other in others)
            if pod.uid != self.me.uid or (pod.index == 0) == (self.me.index == 0) or is_replaced:
                return False
            self._heard[link] = pod, time.monotonic()
        return True


def _age(heard: tuple[Pod, float]) -> tuple[int, float]:
    return heard[0].predecessors, heard[1]


def _addresses(name: str) -> set[str]:
    try:
        return {str(entry[4][0]) for entry in socket.getaddrinfo(name, None, socket.AF_INET, socket.SOCK_STREAM)}
    except OSError:  # no such pod yet
        return set()


def _spawn(function: Callable[..., None], *arguments: object) -> None:
    threading.Thread(target=function, args=arguments, name="taskgraph-agent", daemon=True).start()

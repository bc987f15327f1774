"""Start and stop the job's own etcd: one member, with its data in a private directory.

Only the user of the job can connect to it: through a socket in that directory or, from other machines, over TLS with a
certificate that the run's own authority has signed.

This module does not import gRPC, so that a keeper can start etcd first and import the client while etcd starts.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import random
import resource
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import field
from pathlib import Path
from typing import TYPE_CHECKING

from taskgraph.core.etcd.access import EtcdAccess
from taskgraph.core.etcd.executable import architecture_variables, installed_etcd
from taskgraph.core.etcd.tls import TlsFiles
from taskgraph.core.system.addresses import connect_to_socket, endpoint
from taskgraph.core.system.files import open_private
from taskgraph.core.system.launcher import LAUNCHERS_OWN
from taskgraph.core.system.processes import Process, alive, kill, tied, unbound
from taskgraph.data_classes import dataclass
from taskgraph.errors import CoordinatorError, UsageError

if TYPE_CHECKING:
    import ssl


def find_etcd() -> Path:
    """Return the path of the etcd executable. Raise `UsageError` if there is none."""
    if (found := installed_etcd()) is None:
        raise UsageError(
            "etcd is not installed: run 'taskgraph get-etcd', which fetches it without root. Or put your own on PATH, "
            "or set etcd (TASKGRAPH_ETCD) to the endpoints of a running etcd"
        )
    return found


log = logging.getLogger(__name__)

# These ports are below those that the kernel assigns to outgoing connections. From that range, a client that tries to
# reach an etcd that is down could get the same port as its source port, and would connect to itself.
_PORTS = range(20_000, 32_000)
_TRIES = 20
_SOCKET = "etcd:1"  # etcd requires the form HOST:PORT, and creates a socket with this name
_PEER_SOCKET = "peer:1"
_LOOPBACK = "127.0.0.1"
_END_S = 5.0

# Variables that etcd must not inherit: those of the launcher, which would count etcd as a rank; settings of the user's
# own etcd; and secrets of the job.
_NOT_INHERITED = (*LAUNCHERS_OWN, "ETCD_", "TASKGRAPH_", "HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY")
"""In either case. etcd connects to its own addresses, and would do that through a web proxy."""


@dataclass(frozen=True, slots=True)
class EtcdServer:
    """An etcd that was started. Another process can use it through a copy with the same first four fields.

    Attributes
    ----------
    pid, start_time
        Its process. The start time, in clock ticks since boot, distinguishes it from a later process with the same pid.
    endpoint
        The address for clients on this machine: ``unix:/PATH``, or ``host:port`` with TLS.
    directory
        The directory of its data and its log, ``etcd.log``.
    """

    pid: int
    start_time: int
    endpoint: str
    directory: str
    child: subprocess.Popen[bytes] | None = field(default=None, repr=False, compare=False)
    """Set only in the process that started etcd, which has to wait for its exit status."""

    @property
    def process(self) -> Process:
        """The process, identified by pid and start time."""
        return Process(self.pid, self.start_time)

    def alive(self) -> bool:
        """Return True if the process is alive."""
        return alive(self.process)

    def access(self) -> EtcdAccess:
        """Return its endpoints and credentials, secrets included."""
        files = TlsFiles(Path(self.directory) / "tls")
        if not files.addresses():
            return EtcdAccess(endpoints=(self.endpoint,))
        port = _port(self.endpoint)
        return EtcdAccess(
            endpoints=tuple(endpoint(address, port) for address in files.addresses()),
            ca=files.ca.read_text(encoding="ascii"),
            cert=files.client_cert.read_text(encoding="ascii"),
            key=files.client_key.read_text(encoding="ascii"),
        )

    def stop(self) -> None:
        """Kill etcd and wait for its end. The data stay. Idempotent.

        Raises
        ------
        CoordinatorError
            etcd did not end within 5 s.
        """
        kill(self.process, signal.SIGKILL)  # the data survive this, and clients notice it at once
        deadline = time.monotonic() + _END_S
        if self.child is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.child.wait(_END_S)
        while self.alive():
            if time.monotonic() > deadline:
                raise CoordinatorError(f"etcd (pid {self.pid}) did not end within {_END_S} s")
            time.sleep(0.005)

    def restart(self, timeout_s: float = 10.0, *, ends_with_parent: bool = False) -> EtcdServer:
        """Restart etcd with the same data and endpoint. Arguments and errors are those of `start`."""
        self.stop()
        return _start(find_etcd(), Path(self.directory), [self.endpoint] * _TRIES, timeout_s, ends_with_parent)


def start(
    directory: Path,
    timeout_s: float = 10.0,
    *,
    addresses: Sequence[str] = (),
    ends_with_parent: bool = False,
    meanwhile: Callable[[], object] = lambda: None,
) -> EtcdServer:
    """Start an etcd and wait until it serves.

    Parameters
    ----------
    directory
        The directory for data and log. It is created if it does not exist; an existing one must have mode 0700.
    timeout_s
        The limit for the whole start, in seconds.
    addresses
        The addresses of this machine at which other machines connect with TLS. If empty, etcd listens only at a socket
        in `directory`.
    ends_with_parent
        Let the kernel kill etcd when the calling thread ends.
    meanwhile
        Called after each spawn, while etcd waits to elect itself. Its time does not count toward the limit.

    Raises
    ------
    UsageError
        etcd is not installed, or other users can access the directory.
    CoordinatorError
        etcd does not serve within the limit. The message contains the error from its log.
    """
    directory = directory.absolute()
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if directory.stat().st_mode & 0o077:
        raise UsageError(f"{directory} is accessible to other users: set etcd's data directory to mode 0700")
    endpoints: Iterable[str] = [f"unix:{directory / _SOCKET}"] * _TRIES
    if addresses:
        TlsFiles(directory / "tls").make(addresses)
        endpoints = (endpoint(_LOOPBACK, port) for port in _free_ports())
    return _start(find_etcd(), directory, endpoints, timeout_s, ends_with_parent, meanwhile)


def _port(address: str) -> int:
    return int(address.rpartition(":")[2])


def _free_ports() -> Iterator[int]:
    for _ in range(_TRIES):
        port = random.SystemRandom().choice(_PORTS)  # the global generator is the program's
        if _is_free(port):
            yield port


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((_LOOPBACK, port))
        except OSError:
            return False
    return True


def _start(
    program: Path,
    directory: Path,
    endpoints: Iterable[str],
    timeout_s: float,
    ends_with_parent: bool,
    meanwhile: Callable[[], object] = lambda: None,
) -> EtcdServer:
    begin = time.monotonic()
    # fsync helps only if the machine crashes, which also ends the job. etcd 3.4 has another logger by default.
    flags = ["--unsafe-no-fsync", "--logger=zap", "--log-level=warn"]
    log_text = "no port was free"
    for address in endpoints:
        child, log_start = _spawn(program, directory, address, flags, ends_with_parent)
        spawned = time.monotonic()
        meanwhile()
        timeout_s += time.monotonic() - spawned
        if _serves(child, address, TlsFiles(directory / "tls"), begin + timeout_s):
            server = _of(child, address, directory)
            log.info("etcd serves at %s after %.0f ms", server.endpoint, 1000 * (time.monotonic() - begin))
            return server
        log_text = _read_log(directory, log_start)
        known = [flag for flag in flags if f"not defined: {flag.partition('=')[0][1:]}\n" not in f"{log_text}\n"]
        if known != flags:
            flags = known  # this release does not have one of them
        elif "address already in use" not in log_text or time.monotonic() - begin >= timeout_s:
            break
        else:
            time.sleep(0.05)
    waited = time.monotonic() - begin
    if "no space left" in log_text:
        raise CoordinatorError(
            f"the job's etcd needs 128 MB in {directory}, but less is free: enlarge that filesystem (docker run "
            "--shm-size, mount -o remount,size=), or set TASKGRAPH_DIRECTORY to a local disk"
        )
    raise CoordinatorError(
        f"etcd ({program}) did not start: gave up after {waited:.1f} s; its log says: {_failure_in(log_text)}"
    )


def _spawn(
    program: Path, directory: Path, address: str, flags: list[str], ends_with_parent: bool
) -> tuple[subprocess.Popen[bytes], int]:
    """Start the process. Return it with the offset in the log at which its output begins."""
    environment = {name: value for name, value in os.environ.items() if not name.upper().startswith(_NOT_INHERITED)}
    environment |= architecture_variables()
    command = [str(program), *_flags(directory, address), *flags]
    for name in (_SOCKET, _PEER_SOCKET):  # a killed etcd leaves them, and etcd 3.4 does not replace them
        (directory / name).unlink(missing_ok=True)
    with open(_log_of(directory), "ab", opener=open_private) as output, unbound():
        log_start = output.tell()
        child = subprocess.Popen(
            tied(command) if ends_with_parent else command,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            cwd=directory,
            env=environment,
            start_new_session=True,
            umask=0o077,
        )
        return child, log_start


def _flags(directory: Path, address: str) -> list[str]:
    peer = f"http://{_LOOPBACK}:1"  # never used: there is only one member
    return [
        *("--name", "taskgraph", "--data-dir", str(directory / "data")),
        *_client_flags(TlsFiles(directory / "tls"), address),
        *("--listen-peer-urls", f"unix://{_PEER_SOCKET}", "--initial-advertise-peer-urls", peer),
        *("--initial-cluster", f"taskgraph={peer}"),
        # A single member waits for one election timeout before it elects itself, which takes most of the start.
        *("--heartbeat-interval", "20", "--election-timeout", "100"),
        *("--max-txn-ops", "10000", "--max-request-bytes", str(10 << 20)),
        # Most revisions are statuses of hosts. Ten times as many would fill most of etcd's 2 GiB at 16,000 ranks.
        *("--auto-compaction-mode", "revision", "--auto-compaction-retention", "10000"),
        # Compaction leaves the raft log, in memory and in files. A raft snapshot releases it, by default far too late.
        *("--snapshot-count", "1000", "--max-wals", "1"),
        *_quota(),
    ]


def _quota() -> list[str]:
    """Limit the database if the address space is limited: without a quota etcd maps 10 GiB."""
    limit, _ = resource.getrlimit(resource.RLIMIT_AS)
    return [] if limit == resource.RLIM_INFINITY else ["--quota-backend-bytes", str(min(2 << 30, limit // 8))]


def _client_flags(tls: TlsFiles, address: str) -> list[str]:
    if address.startswith("unix:"):
        url = f"unix://{_SOCKET}"
        return ["--listen-client-urls", url, "--advertise-client-urls", url]
    urls = ",".join(f"https://{endpoint(host, _port(address))}" for host in (_LOOPBACK, *tls.addresses()))
    return [
        *("--listen-client-urls", urls, "--advertise-client-urls", urls, "--client-cert-auth"),
        *("--trusted-ca-file", str(tls.ca), "--cert-file", str(tls.cert), "--key-file", str(tls.key)),
    ]


def _serves(child: subprocess.Popen[bytes], address: str, tls: TlsFiles, deadline: float) -> bool:
    """Wait until etcd is healthy. If it exits or `deadline` passes, kill it and return False."""
    context = tls.client() if tls.addresses() else None
    try:
        while child.poll() is None and time.monotonic() < deadline:
            if _is_healthy(address, context, max(0.1, min(1.0, deadline - time.monotonic()))) and (
                context is None or _listens(child.pid, _port(address))
            ):
                return True  # without `_listens`, another etcd at the same port could have answered
            time.sleep(0.005)
    except BaseException:
        _end(child)
        raise
    _end(child)
    return False


def _is_healthy(address: str, context: ssl.SSLContext | None, timeout_s: float) -> bool:
    """Request ``/health``. `http.client` would import twenty modules for this one line."""
    with contextlib.suppress(OSError), _connect(address, context, timeout_s) as connection:
        connection.sendall(b"GET /health HTTP/1.0\r\nHost: %s\r\n\r\n" % _LOOPBACK.encode())
        with connection.makefile("rb") as response:
            return response.readline().split()[1:2] == [b"200"]
    return False


def _connect(address: str, context: ssl.SSLContext | None, timeout_s: float) -> socket.socket:
    if context is None:
        return connect_to_socket(address, timeout_s)
    with socket.create_connection((_LOOPBACK, _port(address)), timeout_s) as plain:
        return context.wrap_socket(plain, server_hostname=_LOOPBACK)


def _listens(pid: int, port: int) -> bool:
    """Return True if this process listens at the port."""
    import psutil  # slow to import, and a job on one host does not need it

    with contextlib.suppress(psutil.Error, OSError):
        sockets = psutil.Process(pid).net_connections("tcp4")
        return any(one.status == psutil.CONN_LISTEN and one.laddr.port == port for one in sockets)
    return False


def _of(child: subprocess.Popen[bytes], address: str, directory: Path) -> EtcdServer:
    process = Process.of(child.pid)
    if process is None:
        raise CoordinatorError(f"etcd (pid {child.pid}) ended right after its start; see {_log_of(directory)}")
    return EtcdServer(process.pid, process.start, address, str(directory), child)


def _end(child: subprocess.Popen[bytes]) -> None:
    child.kill()
    child.wait(_END_S)


def _log_of(directory: Path) -> Path:
    return directory / "etcd.log"


def _read_log(directory: Path, offset: int) -> str:
    return _log_of(directory).read_bytes()[offset:].decode(errors="replace").strip() or "none"


def _failure_in(log_text: str) -> str:
    """Return the error in the log without Go's stack traces. If there is none, return the end of the log."""
    for line in log_text.splitlines():
        with contextlib.suppress(ValueError, AttributeError):
            entry = json.loads(line)
            if entry.get("level") in ("panic", "fatal"):
                return f"{entry.get('msg')}: {entry['error']}" if "error" in entry else str(entry.get("msg"))
    return log_text[-1000:]

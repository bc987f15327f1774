"""The network addresses of this machine, connection checks, and Unix sockets."""

from __future__ import annotations

import contextlib
import ipaddress
import os
import socket
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor


def own_addresses() -> tuple[str, ...]:
    """Return the non-loopback addresses of this machine. Those that its host name resolves to come first."""
    import psutil

    def usable(text: str) -> bool:
        with contextlib.suppress(ValueError):
            address = ipaddress.ip_address(text)
            return not (address.is_loopback or address.is_link_local or address.is_multicast or address.is_unspecified)
        return False

    up = {name for name, state in psutil.net_if_stats().items() if state.isup}
    found = [
        entry.address
        for name, entries in psutil.net_if_addrs().items()
        if name in up
        for entry in entries
        if entry.family in (socket.AF_INET, socket.AF_INET6)
    ]
    named: list[str] = []
    with contextlib.suppress(OSError):
        named = [str(entry[4][0]) for entry in socket.getaddrinfo(socket.gethostname(), None)]
    ordered = sorted(dict.fromkeys(found), key=lambda address: (address not in named, ":" in address))
    return tuple(filter(usable, ordered))


def endpoint(address: str, port: int) -> str:
    """Return ``address:port``, with brackets around an IPv6 address."""
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def held_socket(address: str) -> tuple[str, int]:
    """Return a short path to the socket ``unix:/PATH``, and a descriptor that must stay open while the path is used.

    The kernel accepts at most 107 bytes for the path of a socket. Users choose the names and directories of jobs, so
    the full path may be longer.

    Raises
    ------
    OSError
        The directory of the socket does not exist.
    """
    directory, name = os.path.split(address.removeprefix("unix:"))
    descriptor = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    return f"/proc/self/fd/{descriptor}/{name}", descriptor


def connect_to_socket(address: str, timeout_s: float) -> socket.socket:
    """Connect to ``unix:/PATH``. Raises OSError."""
    path, descriptor = held_socket(address)
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.settimeout(timeout_s)
        connection.connect(path)
    except OSError:
        connection.close()
        raise
    finally:
        os.close(descriptor)
    return connection


def reachable(endpoints: Iterable[str], timeout_s: float) -> tuple[str, ...]:
    """Return the endpoints that accept a connection from this machine in time, in the given order."""
    all_of_them = tuple(endpoints)
    with ThreadPoolExecutor(max(len(all_of_them), 1)) as pool:
        answers: Sequence[bool] = list(pool.map(lambda one: takes_connection(one, timeout_s), all_of_them))
    return tuple(one for one, answered in zip(all_of_them, answers, strict=True) if answered)


def takes_connection(address: str, timeout_s: float) -> bool:
    """Return True if the endpoint ``host:port`` accepts a connection from this machine."""
    host, _, port = address.rpartition(":")
    try:
        socket.create_connection((host.strip("[]"), int(port)), timeout_s).close()
    except OSError:
        return False
    return True

"""The monitoring status of a host. Each rank writes its own file, and readers merge the files."""

from __future__ import annotations

import zlib
from contextlib import suppress

from taskgraph.core.record.format import dumps, loads
from taskgraph.core.record.status import Status, merge
from taskgraph.core.system.files import write_atomically
from taskgraph.core.system.host_directory import HostDir


def write_status(directory: HostDir, index: int, status: Status) -> None:
    """Replace the status of a rank. Do nothing if the directory is gone or full."""
    with suppress(OSError):
        write_atomically(directory.status_of(index), dumps(status).decode())


def read_statuses(directory: HostDir) -> Status:
    """Return the merged status of all ranks of a host that have written one."""
    found = []
    with suppress(OSError):
        for path in directory.path.glob(directory.status_of("*").name):
            found.append(loads(Status, path.read_bytes()))
    return merge(found)


def pack(status: Status) -> bytes:
    """Encode a status as a value for etcd."""
    return zlib.compress(dumps(status))


def unpack(value: bytes) -> Status:
    """Decode the result of `pack`."""
    return loads(Status, zlib.decompress(value))

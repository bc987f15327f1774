"""The file that tells the keeper and the ranks of a host how to connect to etcd."""

from __future__ import annotations

import time

from taskgraph.core.etcd.access import EtcdAccess
from taskgraph.core.system.files import write_atomically
from taskgraph.core.system.host_directory import HostDir
from taskgraph.errors import CoordinatorError, UsageError


def share_etcd_access(directory: HostDir, access: EtcdAccess) -> None:
    """Tell the keeper and the ranks of a host how to connect to etcd.

    This is needed only on hosts whose keeper does not start etcd itself.
    """
    write_atomically(directory.etcd_access, access.encode())
    directory.ring()


def wait_for_etcd(directory: HostDir, timeout_s: float) -> EtcdAccess:
    """Wait for the file that says how to connect to etcd, and return its contents.

    Raises
    ------
    UsageError
        The keeper could not start etcd. The message says why.
    CoordinatorError
        The file did not exist within `timeout_s` seconds.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        if directory.etcd_access.exists():
            return EtcdAccess.decode(directory.etcd_access.read_text(encoding="utf-8"))
        if directory.problem.exists():
            raise UsageError(directory.problem.read_text(encoding="utf-8"))
        if time.monotonic() > deadline:
            raise CoordinatorError(f"the job's etcd did not start within {timeout_s:.1f} s{_log_tail(directory)}")
        time.sleep(0.005)  # another process writes the file, so there is no event to wait for


def _log_tail(directory: HostDir) -> str:
    try:
        lines = directory.log.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return ""
    return "".join(f"\n  keeper: {line}" for line in lines[-5:])

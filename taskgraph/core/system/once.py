"""Let one rank say what many of them have found.

Within a host, a rank claims a subject by binding an abstract socket, which waits for nobody and leaves nothing behind.
The winner then claims it among the hosts, if the job has a way to do that. Whenever a claim cannot be decided, the rank
speaks: a repeated warning is better than a lost one.
"""

from __future__ import annotations

import errno
import logging
import os
import re
import socket
import sys
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from taskgraph.core.system.launcher import rank_in
from taskgraph.core.system.waiter.fork import parent_of_ranks
from taskgraph.core.system.warning_handler import handlers_of

_MAX_CLAIMS = 64
"""Each claim takes a file descriptor. Further subjects may be repeated."""

_WHO = re.compile(r"\b(tasks?|rank) \d+( and \d+)?")


class _Claims:
    """The subjects that this process speaks about."""

    def __init__(self, scope: str) -> None:
        self._scope = scope
        self._descriptors: dict[str, int] = {}
        self._of_other_hosts: set[str] = set()
        self.among_hosts: Callable[[str], bool] | None = None

    def claim(self, subject: str, *, among_hosts: bool = False) -> bool:
        """Return False only if another process is known to have claimed a subject."""
        if subject in self._of_other_hosts:
            return False
        if subject in self._descriptors:
            return True
        number = zlib.crc32(subject.encode(errors="replace"))
        try:
            with socket.socket(socket.AF_UNIX) as claim:
                claim.bind(f"\0taskgraph-{os.getuid()}-{parent_of_ranks()}-{self._scope}-{number}")
                if len(self._descriptors) < _MAX_CLAIMS:
                    self._descriptors[subject] = claim.detach()
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                return False
        if among_hosts and self.among_hosts is not None and not self.among_hosts(subject):
            self._of_other_hosts.add(subject)
            return False
        return True

    def release(self) -> None:
        while self._descriptors:
            os.close(self._descriptors.popitem()[1])


_of_process = _Claims("says")
_of_job: list[_Claims] = []


def is_first_on_host(subject: str) -> bool:
    """Return False if another live rank of this launch and machine has asked about the same subject before."""
    return _of_process.claim(subject)


@contextmanager
def sharing_warnings(job: int) -> Iterator[None]:
    """Give a job its own claims, so that it repeats the warnings of earlier jobs. `job` is its number."""
    _of_job.append(_Claims(f"job{job}"))
    try:
        yield
    finally:
        _of_job.pop().release()


def share_among_hosts(claim: Callable[[str], bool]) -> None:
    """Let the current job claim its warnings by a function too, which returns False if another host was first."""
    _of_job[-1].among_hosts = claim


def shared_logger(name: str, *, among_hosts: bool = True) -> logging.Logger:
    """Return a logger for warnings that any number of ranks may have.

    It drops a warning that another rank has sent to the same place, even if that one named another task or rank. Pass
    ``extra={"about": ...}`` to tell warnings apart that read the same, or ``extra={"subject": ...}`` to compare that
    instead of their text.

    Parameters
    ----------
    among_hosts
        False for warnings about etcd, on which the claims among hosts depend. Each host then has them once.
    """
    logger = logging.getLogger(name)
    logger.addFilter(partial(_is_news, among_hosts=among_hosts))
    return logger


def _is_news(record: logging.LogRecord, *, among_hosts: bool) -> bool:
    # Without a launcher, the other children of this process's parent are unrelated programs.
    if record.levelno != logging.WARNING or (not _of_job and rank_in(os.environ) is None):
        return True
    # Ranks may have their own log files, or discard their output. The repr of a handler has its file and its level.
    places = handlers_of(record), getattr(sys.stderr, "name", None), _is_stderr_discarded()
    warning = getattr(record, "subject", None) or record.getMessage(), getattr(record, "about", None)
    claims = _of_job[-1] if _of_job else _of_process
    return claims.claim(_WHO.sub("", repr(warning)) + repr(places), among_hosts=among_hosts)


def _is_stderr_discarded() -> bool:
    """Return whether the descriptor is closed or leads to /dev/null, which the name of `sys.stderr` does not show."""
    try:
        return os.path.samestat(os.fstat(2), os.stat(os.devnull))
    except OSError:
        return True

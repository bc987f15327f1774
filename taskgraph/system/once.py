"""Let one rank of a host say what all of them have found.

A rank claims a subject by binding an abstract socket, which waits for nobody and leaves nothing behind. Hosts do not
agree with each other: a rank would have to wait for the answer, or risk dying with a warning that only it has.
"""

from __future__ import annotations

import errno
import logging
import os
import re
import socket
import sys
import zlib
from collections.abc import Iterator
from contextlib import contextmanager

from taskgraph.system.waiter.fork import parent_of_ranks
from taskgraph.system.warning_handler import handlers_of

_MAX_CLAIMS = 64
"""Each claim takes a file descriptor. Further subjects may be repeated."""

_TASKS = re.compile(r"\btasks? \d+( and \d+)?")


class _Claims:
    """The subjects that this process speaks about, among the children of its launcher."""

    def __init__(self, scope: str) -> None:
        self._scope = scope
        self._descriptors: dict[str, int] = {}
        self._of_others: set[str] = set()

    def claim(self, subject: str) -> bool:
        """Return False only if another process is known to have claimed a subject."""
        if subject in self._of_others:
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
                self._of_others.add(subject)
        return subject not in self._of_others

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
    """Let each `shared_logger` drop the repetitions of other ranks during a job, given its number in the program."""
    _of_job.append(_Claims(f"job{job}"))
    try:
        yield
    finally:
        _of_job.pop().release()


def shared_logger(name: str) -> logging.Logger:
    """Return a logger for warnings about the program, which any number of ranks may have.

    It drops a warning that another rank of the host has sent to the same place, even if that one named another task.
    Pass ``extra={"about": ...}`` to tell warnings apart that read the same.
    """
    logger = logging.getLogger(name)
    logger.addFilter(_is_news)
    return logger


def _is_news(record: logging.LogRecord) -> bool:
    if not _of_job or record.levelno != logging.WARNING:
        return True
    # Ranks may have their own log files, or discard their output. The repr of a handler has its file and its level.
    places = handlers_of(record), getattr(sys.stderr, "name", None)
    warning = record.getMessage(), getattr(record, "about", None)
    return _of_job[-1].claim(_TASKS.sub("task", repr(warning)) + repr(places))

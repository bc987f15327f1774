"""Let a job outlive the reader of its output, as in ``taskgraph run train.py | head``.

Open MPI's launcher aborts the job once a few writes have failed. So the supervisor and its children write into a pipe
of their own, which a thread copies to the real one for as long as somebody reads that. Files and terminals are passed
on as they are. Since the thread sees what all ranks write, it also keeps our messages out of their progress bars.
"""

from __future__ import annotations

import os
import select
import stat
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress

from taskgraph.notices import with_own_lines

_PIECE_BYTES = 1 << 20
"""At least what a pipe holds, so that one read empties it."""


@contextmanager
def relayed_output() -> Iterator[None]:
    """Within the context, no write to standard output or standard error fails because the reader has gone."""
    # After "2>&1" both are one pipe. They share a relay, which keeps the order of their lines.
    pipes: dict[int, list[int]] = {}
    for descriptor in (1, 2):
        with suppress(OSError):  # it is closed
            status = os.fstat(descriptor)
            if stat.S_ISFIFO(status.st_mode) or stat.S_ISSOCK(status.st_mode):
                pipes.setdefault(status.st_ino, []).append(descriptor)
    with ExitStack() as relays:
        for descriptors in pipes.values():
            relays.enter_context(_relayed(descriptors))
        yield


@contextmanager
def _relayed(descriptors: Sequence[int]) -> Iterator[None]:
    target = os.dup(descriptors[0])
    source, entrance = os.pipe()
    is_over = os.eventfd(0)
    arguments = source, target, is_over, 2 in descriptors
    thread = threading.Thread(target=_copy, args=arguments, name="taskgraph-output", daemon=True)
    thread.start()
    for descriptor in descriptors:
        os.dup2(entrance, descriptor)
    try:
        yield
    finally:
        # The thread does not wait for the end of the pipe, which a daemon of the program may hold for ever. So this
        # takes no longer than any write to standard output.
        os.eventfd_write(is_over, 1)
        thread.join()
        for descriptor in descriptors:
            os.dup2(target, descriptor)
        for descriptor in (target, source, entrance, is_over):
            os.close(descriptor)


def _copy(source: int, target: int, is_over: int, has_messages: bool) -> None:
    has_reader, is_in_bar, ready = True, False, list[int]()
    while is_over not in ready:
        ready, _, _ = select.select([source, is_over], [], [])
        if source in ready:
            piece = os.read(source, _PIECE_BYTES)
            if has_messages:  # standard output by itself may be data
                piece, is_in_bar = with_own_lines(piece, is_in_bar=is_in_bar)
            has_reader = has_reader and _write(target, piece)


def _write(target: int, piece: bytes) -> bool:
    """Write all of a piece. Return False if the reader has gone."""
    while piece:
        try:
            piece = piece[os.write(target, piece) :]
        except BlockingIOError:  # another writer has made the pipe non-blocking
            select.select([], [target], [])
        except OSError:
            return False
    return True

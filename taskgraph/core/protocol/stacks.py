"""Condense the stack dumps of `faulthandler`, so that a user can see where a job hangs.

Only the threads that run the user's code are shown, without taskgraph's own frames. Identical stacks are shown once.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping

from taskgraph.core.protocol.checkpoints import few
from taskgraph.data_classes import NamedTuple
from taskgraph.ids import Rank

_FRAME = re.compile(r'  File "(.*)", line (\d+|\?+) in (.*)')
WAITS = "  waiting in taskgraph"


class Frame(NamedTuple):
    """A call on a stack. Its line is 0 if that is not known."""

    file: str
    line: int
    name: str


def threads_of(dump: str) -> list[list[Frame]]:
    """Parse a `faulthandler` dump into one stack per thread, with the innermost frame last."""
    threads = (filter(None, map(_FRAME.fullmatch, reversed(text.splitlines()))) for text in dump.split("\n\n"))
    return [[Frame(one[1], int(one[2].strip("?") or 0), one[3]) for one in frames] for frames in threads]


def shorten(dump: str, is_ours: Callable[[str], bool], is_standard: Callable[[str], bool]) -> str:
    """Return the stacks of the threads that run code of the program, the innermost frame last.

    Parameters
    ----------
    dump
        What `faulthandler` has written for all threads of a process.
    is_ours
        Returns whether a file belongs to taskgraph.
    is_standard
        Returns whether a file belongs to Python, or to a library whose threads taskgraph starts.
    """
    threads, stacks = [], threads_of(dump)
    for frames in stacks:
        is_of_program = [not is_ours(file) and not is_standard(file) for file, _, _ in frames]
        if any(is_of_program):
            shown = [frame for frame in frames[is_of_program.index(True) :] if not is_ours(frame[0])]
            lines = [f'  File "{file}", line {line or "?"}, in {name}' for file, line, name in shown]
            last = max(at for at, is_it in enumerate(is_of_program) if is_it)
            threads.append((any(is_ours(file) for file, _, _ in frames[last:]), lines))
    # The dump lists the main thread last. Under `taskgraph.run` that thread only waits for the tasks' threads, so it is
    # omitted. Otherwise it runs the program itself, so it is shown first.
    is_in_run = any(
        is_ours(file) and file.endswith("/loops/run/api.py") for frames in stacks[-1:] for file, _, _ in frames
    )
    threads = (threads[:-1] or threads) if is_in_run else threads[-1:] + threads[:-1]
    texts = dict.fromkeys("\n".join([*lines, WAITS] if waits else lines) for waits, lines in threads)
    return "\n  and in another thread:\n".join(texts) or WAITS


def describe(stacks: Mapping[Rank, str]) -> str:
    """Format the stacks of all ranks, grouping ranks whose stacks are identical.

    Rare stacks come first, and stacks that wait in taskgraph last, because most ranks merely wait for the one that
    hangs.
    """
    ranks_of: dict[str, list[Rank]] = {}
    for rank, text in sorted(stacks.items()):
        ranks_of.setdefault(text, []).append(rank)
    groups = sorted(ranks_of.items(), key=lambda group: (group[0].endswith(WAITS), len(group[1])))
    return "\n".join(f"rank{'s' if len(ranks) > 1 else ''} {few(ranks)}:\n{text}" for text, ranks in groups)

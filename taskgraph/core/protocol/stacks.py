"""Make the stacks that `faulthandler` prints short enough to read: only the program's frames, and equal ones once."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import NamedTuple

from taskgraph.core.protocol.checkpoints import few
from taskgraph.ids import Rank

_FRAME = re.compile(r'  File "(.*)", line (\d+|\?+) in (.*)')
WAITS = "  waiting in taskgraph"


class Frame(NamedTuple):
    """A call on a stack. Its line is 0 if that is not known."""

    file: str
    line: int
    name: str


def threads_of(dump: str) -> list[list[Frame]]:
    """Return the stack of each thread in what `faulthandler` has written, the innermost frame last."""
    threads = (filter(None, map(_FRAME.fullmatch, reversed(text.splitlines()))) for text in dump.split("\n\n"))
    return [[Frame(one[1], int(one[2].strip("?") or 0), one[3]) for one in frames] for frames in threads]


def shorten(dump: str, is_ours: Callable[[str], bool], is_standard: Callable[[str], bool]) -> str:
    """Return the stacks of the threads that run code of the program, the innermost frame last.

    Parameters
    ----------
    dump
        What `faulthandler` has written for all threads of a process.
    is_ours, is_standard
        Whether a file belongs to taskgraph, and whether to Python or to a library that taskgraph runs threads of.
    """
    threads, stacks = [], threads_of(dump)
    for frames in stacks:
        is_of_program = [not is_ours(file) and not is_standard(file) for file, _, _ in frames]
        if any(is_of_program):
            shown = [frame for frame in frames[is_of_program.index(True) :] if not is_ours(frame[0])]
            lines = [f'  File "{file}", line {line or "?"}, in {name}' for file, line, name in shown]
            last = max(at for at, is_it in enumerate(is_of_program) if is_it)
            threads.append((any(is_ours(file) for file, _, _ in frames[last:]), lines))
    # The main thread comes last. It only waits in `taskgraph.run`, and is the program itself otherwise.
    is_in_run = any(
        is_ours(file) and file.endswith("/loops/run/api.py") for frames in stacks[-1:] for file, _, _ in frames
    )
    threads = (threads[:-1] or threads) if is_in_run else threads[-1:] + threads[:-1]
    texts = dict.fromkeys("\n".join([*lines, *[WAITS] * waits]) for waits, lines in threads)
    return "\n  and in another thread:\n".join(texts) or WAITS


def describe(stacks: Mapping[Rank, str]) -> str:
    """Return the stacks of all ranks. Rare ones come first: most ranks only wait for the one that hangs."""
    ranks_of: dict[str, list[Rank]] = {}
    for rank, text in sorted(stacks.items()):
        ranks_of.setdefault(text, []).append(rank)
    groups = sorted(ranks_of.items(), key=lambda group: (group[0].endswith(WAITS), len(group[1])))
    return "\n".join(f"rank{'s' * (len(ranks) > 1)} {few(ranks)}:\n{text}" for text, ranks in groups)

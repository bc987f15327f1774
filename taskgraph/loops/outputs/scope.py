"""Build the rules that tell the journal's C library which paths to track.

Outputs can be almost anywhere, so every path is tracked by default. The exceptions are system and temporary
directories, Python's installation, taskgraph's own files, and caches that other jobs share. A rule is a prefix
character followed by a path, and applies to everything below that path.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence

from taskgraph.loops.outputs.records import is_within
from taskgraph.state.outputs.scope import HOME, SYSTEM, caches

_NEVER, _CACHE, _TRACKED, _WHOLLY, _NAMED, _HIDDEN = "-", "?", "+", "*", "!", "."
"""The prefix characters of the rules.

- `_NEVER`: not tracked.
- `_CACHE`: a cache. Writes are noted for a warning, but are not undone.
- `_TRACKED`: tracked. Of a file that is older than the job, large ranges that only may change are not copied.
- `_WHOLLY`: like `_TRACKED`, but such ranges are copied too.
- `_NAMED`: like `_WHOLLY`, but even inside a ``.cache`` directory.
- `_HIDDEN`: like `_CACHE`, for the hidden directories in a home directory, which no rank then has to list. The path is
  that of the home directory, followed by ``/.``.
"""

_MOST_CACHES = 100


def scope(root: str, named: Sequence[str], own: Sequence[str], *, follows_all: bool = False) -> bytes:
    """Return the encoded rules, longest path first. The library applies the first rule that matches.

    Parameters
    ----------
    root
        The working directory.
    named
        The paths that ``outputs=`` names.
    own
        The paths that taskgraph itself writes.
    follows_all
        Whether every change is to be undone, even one that needs a copy of a large or mapped older file.
    """
    never = [*SYSTEM, sys.prefix, sys.base_prefix, *filter(None, [os.environ.get("TMPDIR")]), *own]
    usual = _WHOLLY if follows_all else _TRACKED
    shared = [path for path in map(os.path.realpath, caches(os.environ)) if not is_within(root, path)]
    rules = {"/": usual} | dict.fromkeys(map(os.path.realpath, never), _NEVER) | {root: usual}
    if (home := os.environ.get("HOME")) and _prefix_of(os.path.realpath(home), rules) != _NEVER:
        hidden = os.path.join(os.path.realpath(home), ".")
        rules[hidden] = _HIDDEN
        if root.startswith(hidden):  # a hidden directory in which the job runs is no cache
            rules.setdefault(hidden + root.removeprefix(hidden).partition("/")[0], usual)
    followed = (path for path in shared[:_MOST_CACHES] if _prefix_of(path, rules) != _NEVER)
    rules |= dict.fromkeys(followed, _CACHE) | dict.fromkeys(named, _NAMED) | {os.path.join(root, HOME): _NEVER}
    return b"".join(os.fsencode(f"{rules[path]}{path}\0") for path in sorted(rules, key=len, reverse=True)) + b"\0"


def with_files(rules: bytes, paths: Sequence[str]) -> bytes:
    """Return encoded `rules` that also track some files, wherever they are."""
    return b"".join(os.fsencode(f"{_TRACKED}{path}\0") for path in paths) + rules


def _prefix_of(path: str, rules: Mapping[str, str]) -> str:
    return rules[max((one for one in rules if one == "/" or is_within(path, one)), key=len)]

"""Let a job go on writing into its old folder, although this run has named the folder after another time.

The program may have copied the new name anywhere, also into compiled code. So the new folder becomes a link to the old
one until the process exits.
"""

from __future__ import annotations

import atexit
import os
import shutil
from collections.abc import Iterable
from contextlib import suppress

from taskgraph.core.system.origin import own_work


def link_folder(old: str, new: str, outputs: Iterable[str]) -> str | None:
    """Link the folder that is named after a `new` text to that of the `old` one, given the files of the stored job.

    Returns the old folder, or None if the text names something else, or if no link can be made.
    """
    old, new = (os.path.normpath(text).lstrip("./") for text in (old, new))
    for path in outputs:
        then, now = os.path.dirname(path).split("/"), os.path.dirname(path).replace(old, new).split("/")
        if depth := next((at + 1 for at, pair in enumerate(zip(then, now, strict=False)) if len(set(pair)) > 1), 0):
            with own_work(), suppress(OSError):
                return _link("/".join(then[:depth]), "/".join(now[:depth]))
            break
    return None


def _link(old: str, new: str) -> str:
    os.stat(old)
    if os.path.islink(new):  # another value, or an earlier job, has led here
        return old
    if any(files for _, _, files in os.walk(new)):  # the driver may still have them open
        os.rename(new, os.path.join(old, os.path.basename(new)))
    elif os.path.isdir(new):
        shutil.rmtree(new)
    os.symlink(os.path.basename(old), new)
    atexit.register(_unlink, new, os.getpid())
    return old


def _unlink(path: str, pid: int) -> None:
    with suppress(OSError):
        if pid == os.getpid() and os.path.islink(path):
            os.remove(path)

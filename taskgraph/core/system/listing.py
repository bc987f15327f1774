"""List a directory that another process may remove at any moment."""

from __future__ import annotations

import errno
import fnmatch
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_GONE_OR_FOREIGN = errno.ENOENT, errno.ESTALE, errno.ENOTDIR, errno.EACCES, errno.EPERM


@contextmanager
def unless_gone_or_foreign() -> Iterator[None]:
    """Ignore that a file was removed meanwhile, or is another user's. Errors of the disk pass."""
    try:
        yield
    except OSError as error:
        if error.errno not in _GONE_OR_FOREIGN:
            raise


def matching(directory: Path, pattern: str) -> list[Path]:
    """Return the paths that match a pattern such as ``of-*/*``. A directory that is gone or foreign counts as empty.

    `Path.glob` does not serve. In Python 3.11 it raises if a directory disappears meanwhile. Later versions ignore all
    errors, as `glob.glob` does, and a caller would then take a disk that fails for a directory that nobody uses.
    """
    first, _, rest = pattern.partition("/")
    found = []
    with unless_gone_or_foreign(), os.scandir(directory) as entries:
        found = [directory / one.name for one in entries if fnmatch.fnmatchcase(one.name, first)]
    return [path for one in found for path in matching(one, rest)] if rest else found

"""List a directory that another process may remove at any moment."""

from __future__ import annotations

import glob
from pathlib import Path


def matching(directory: Path, pattern: str) -> list[Path]:
    """Return what ``directory.glob(pattern)`` yields. A directory that disappears meanwhile counts as empty.

    The `Path.glob` of Python 3.11 asks whether a directory exists and then opens it, and raises if it went in between.
    """
    return [directory / name for name in glob.glob(pattern, root_dir=directory, recursive=True, include_hidden=True)]

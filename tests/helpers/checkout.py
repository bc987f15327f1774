"""A plugin that fails a run of pytest if it leaves new files in the checkout, even ones that git ignores."""

from __future__ import annotations

import os
from collections.abc import Generator
from pathlib import Path

import pytest

OF_TOOLS = {".git", ".hypothesis", ".mypy_cache", ".pytest_cache", ".ruff_cache", ".venv", "__pycache__", "build"}
"""The directories that are not searched."""


def paths_in(root: Path) -> set[Path]:
    found = set()
    for parent, directories, files in os.walk(root):
        directories[:] = set(directories) - OF_TOOLS
        found.update(Path(parent, name).relative_to(root) for name in directories + files)
    return found


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop(session: pytest.Session) -> Generator[None, object, object]:
    before = paths_in(session.config.rootpath)
    result = yield
    if new := paths_in(session.config.rootpath) - before:
        outermost = sorted(str(path) for path in new if path.parent not in new)
        session.shouldfail = f"the tests have left in the checkout: {', '.join(outermost)}"
        raise session.Failed(session.shouldfail)
    return result

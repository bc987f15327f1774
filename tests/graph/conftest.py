"""What several test files of graphs use."""

from __future__ import annotations

from pathlib import Path

import pytest


@pytest.fixture
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give a test a working directory for the sources and the checkpoints of its `Program`."""
    monkeypatch.chdir(tmp_path)

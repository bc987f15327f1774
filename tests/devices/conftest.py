"""The tests of this directory run on a stand-in for two GPUs, or with ``DEVICE=cuda`` on real ones."""

from __future__ import annotations

import pytest

from tests.devices.build import environment


@pytest.fixture(scope="session")
def env():
    """The environment of a script that imports `gpu`."""
    return environment()

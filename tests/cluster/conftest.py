"""One cluster for all tests of this directory that ask for the same site."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import lru_cache

import pytest
from batch import Batch
from lab import HEAD, Lab, cluster
from user import User


def site_of(item: pytest.Item) -> dict[str, object]:
    return marker.kwargs if (marker := item.get_closest_marker("site")) else {}


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items.sort(key=lambda item: sorted(map(str, site_of(item).items())))


@pytest.fixture(scope="session")
def lab_for() -> Iterator[Callable[..., Lab]]:
    if os.geteuid() != 0:
        pytest.skip("a cluster on one machine needs root")
    with ExitStack() as current:

        @lru_cache(1)
        def build(**site: object) -> Lab:
            current.close()
            return current.enter_context(cluster(3, **site))

        yield build


@pytest.fixture
def lab(lab_for: Callable[..., Lab], request: pytest.FixtureRequest) -> Iterator[Lab]:
    """Return the cluster with all hosts up, also after a test that took some down."""
    lab = lab_for(**site_of(request.node))
    yield lab
    lab.restore()


@pytest.fixture
def user(lab: Lab) -> Iterator[User]:
    yield User(lab)
    lab.admin(HEAD, "scancel", "--partition=main")


_STOOD_STILL: dict[str, float] = {}


@pytest.fixture
def submit(lab: Lab, request: pytest.FixtureRequest) -> Iterator[Callable[..., Batch]]:
    """Submit jobs that are ended with the test."""
    batches: list[Batch] = []
    # An earlier test may have cancelled the same command, whose work would then be resumed.
    shutil.rmtree(lab.directory / ".taskgraph-checkpoints", ignore_errors=True)

    def start(command: Sequence[str], *sbatch: object, env: Mapping[str, str] | None = None) -> Batch:
        batches.append(Batch(lab, command, list(map(str, sbatch)), env))
        return batches[-1]

    yield start
    _STOOD_STILL[request.node.name] = max((batch.stood_still_s for batch in batches), default=0.0)
    for batch in batches:
        batch.cancel()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Say how long it took to survive each of the failures."""
    if _STOOD_STILL:
        terminalreporter.section("longest time from one epoch to the next, in seconds")
    for name, longest_s in _STOOD_STILL.items():
        terminalreporter.line(f"{longest_s:8.1f}  {name}")

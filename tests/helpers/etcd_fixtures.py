"""Real etcds for tests: one for all that is plain, and others to be killed, clustered, or made strict."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from taskgraph.core.etcd.access import EtcdAccess
from tests.helpers.coordinators.contract import Connect
from tests.helpers.etcds import LIMIT_S, Connecting, Etcds, OwnEtcd, UsersEtcd


@pytest.fixture(scope="session")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[UsersEtcd]:
    """An etcd that no test stops."""
    server = UsersEtcd.start(tmp_path_factory.mktemp("etcd"))
    yield server
    server.stop()


@pytest.fixture
def access(etcd: UsersEtcd) -> EtcdAccess:
    """How that one is reached."""
    return EtcdAccess(endpoints=(etcd.endpoint,), timeout_s=LIMIT_S)


@pytest.fixture
def connect_to_etcd(access: EtcdAccess) -> Iterator[Connect]:
    """Connect to one new job in that one."""
    with Connecting(access) as connect:
        yield connect


@pytest.fixture
def own_etcd(tmp_path: Path) -> Iterator[OwnEtcd]:
    own = OwnEtcd(tmp_path / "etcd")
    yield own
    own.server.stop()


@pytest.fixture
def etcds(tmp_path: Path) -> Iterator[Etcds]:
    started = Etcds(tmp_path)
    yield started
    started.end()

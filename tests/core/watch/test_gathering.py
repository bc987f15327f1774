"""The statuses of 4,096 ranks on 64 hosts reach the recorder through a real etcd, and wake no sidecar."""

import time
from contextlib import ExitStack
from dataclasses import replace

import pytest

from taskgraph.core.engine.host.statuses import write_status
from taskgraph.core.engine.keeper.status_relay import StatusRelay
from taskgraph.core.etcd.coordinator import Put
from taskgraph.core.record.status import Status
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.watch.gathering import Gathering
from tests.helpers.coordinators.contract import collect
from tests.helpers.etcds import LIMIT_S
from tests.helpers.records import simulated_record

pytest_plugins = ["tests.helpers.etcd_fixtures"]


@pytest.mark.slow
@pytest.mark.soak_except(0)
@pytest.mark.parametrize("ranks", [256, 4096])
def test_a_round_takes_one_write_for_each_host(ranks, connect_to_etcd, tmp_path):
    record, coordinator, writes = simulated_record(ranks, seconds=60), connect_to_etcd(), []
    coordinator.claim("run")
    coordinator.events(LIMIT_S)
    write = coordinator.write
    coordinator.write = lambda entries: writes.extend(entries) or write(entries)
    hosts = {one.host: HostDir(tmp_path / one.host) for one in record.ranks}
    for one in record.ranks:
        hosts[one.host].path.mkdir(exist_ok=True)
        write_status(
            hosts[one.host], one.rank, Status(ranks=(one,), variables=(replace(record.variables[0], num_tasks=1),))
        )
    own, *others = hosts
    gathering, deadline = Gathering(hosts[own], own, coordinator, lambda: True), time.monotonic() + LIMIT_S
    with ExitStack() as relays:
        for host in others:
            relays.callback(StatusRelay(hosts[host], host, coordinator, lambda: True).close)
        gathering.ask(hosts, is_watched=True)
        while len((status := gathering.gather(hosts)).ranks) < ranks and time.monotonic() < deadline:
            time.sleep(0.2)
        assert len(writes) == len(set(writes)) == len(hosts)
    assert sorted(one.rank for one in status.ranks) == list(range(ranks))
    assert status.variables[0].num_tasks == ranks
    write({"last": b""})
    assert collect(coordinator, bool) == [Put("last", b"")]

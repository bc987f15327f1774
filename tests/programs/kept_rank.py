"""A rank without MPI: it joins its host as a real one does, then does what its standard input says.

Arguments: directory of the host, index on the host, rank, "claim" where it is the root.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

from taskgraph.core.engine.host.etcd_file import wait_for_etcd
from taskgraph.core.engine.host.keeper_spec import KeeperSpec
from taskgraph.core.engine.host.roster import add_rank, leave
from taskgraph.core.engine.keeper.guard import KeeperGuard
from taskgraph.core.engine.sidecar.sidecar import Sidecar
from taskgraph.core.etcd.client import EtcdCoordinator
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.system.mpi_files import mpi_files
from taskgraph.core.system.processes import Process
from taskgraph.core.system.rank_status import RankStatusTable
from taskgraph.ids import SidecarId

LIMIT_S = 20.0


def main() -> None:
    directory = HostDir.open(sys.argv[1])
    index, rank = int(sys.argv[2]), int(sys.argv[3])
    files = mpi_files({**os.environ}, [path for path in os.environ.get("MAPPED", "").split(":") if path])
    add_rank(directory, index, Process.current(), files)
    spec = KeeperSpec.decode(Path(directory.spec).read_text(encoding="utf-8"))
    coordinator = EtcdCoordinator(wait_for_etcd(directory, 20).within(2.0), spec.job, spec.attempt_id)
    if "claim" in sys.argv:
        coordinator.claim(spec.attempt_id)
    sidecar_id = SidecarId(attempt_id=spec.attempt_id, host=spec.host, rank=rank)
    sidecar = Sidecar(
        coordinator,
        sidecar_id,
        on_end=lambda ending: print("over", ending.status, flush=True),
        rank_status=RankStatusTable.open(directory.rank_status),
        periodic=[KeeperGuard(directory)],
    )
    sidecar.start()
    print("ready", flush=True)
    for line in sys.stdin:
        match line.split():
            case ["end", status]:
                sidecar.ask_end(Ending(status=int(status), message="" if status == "0" else "it broke")).result(LIMIT_S)
            case ["leave"]:
                sidecar.close()
                leave(directory, index)
                print("left", flush=True)


main()

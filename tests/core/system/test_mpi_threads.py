"""Where a second thread may call MPI."""

import pytest

from taskgraph.core.system.mpi_threads import UcxUse
from taskgraph.core.system.mpi_version import Mpi
from taskgraph.core.system.network import Device, without_uct
from taskgraph.core.system.survival import ULFM

INFINIBAND = [Device("mlx5_0", "InfiniBand")]
TWO_MACHINES = {"OMPI_COMM_WORLD_SIZE": "4", "OMPI_COMM_WORLD_LOCAL_SIZE": "2"}
WITH_ULFM = TWO_MACHINES | {ULFM: "1"}


@pytest.mark.parametrize(
    ("version", "is_fixed"),
    [("4.0.7", False), ("4.1.6", False), ("4.1.7", True), ("5.0.3rc1", False), ("5.0.4", True), ("5.0.11", True)],
)
def test_ucx_needs_the_highest_thread_level_before_its_fix(version, is_fixed):
    use, mpi = UcxUse.of(INFINIBAND, TWO_MACHINES), Mpi("Open MPI", version)
    assert (use.obstacle(mpi, is_multiple=False) is None) == is_fixed
    assert use.obstacle(mpi, is_multiple=True) is None


def test_uct_is_safe_at_no_level():
    assert "--no-ulfm" in UcxUse.of(INFINIBAND, WITH_ULFM).obstacle(Mpi("Open MPI", "5.0.11"), is_multiple=True)


@pytest.mark.parametrize(
    ("devices", "environ"),
    [
        ([], TWO_MACHINES),
        ([], WITH_ULFM),
        (INFINIBAND, WITH_ULFM | {"OMPI_COMM_WORLD_LOCAL_SIZE": "4"}),
        *((INFINIBAND, WITH_ULFM | {"OMPI_MCA_btl": without_uct(btl)}) for btl in ("", "^ofi", "tcp,self")),
    ],
)
def test_shared_memory_and_tcp_allow_threads(devices, environ):
    assert UcxUse.of(devices, environ) == UcxUse()


def test_other_mpis_allow_threads():
    assert UcxUse.of(INFINIBAND, {}).obstacle(Mpi("MPICH", "4.0.2"), is_multiple=False) is None

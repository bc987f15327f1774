"""Which way of surviving a launch gets."""

import pytest

from taskgraph.core.system.driver_source import may_set_flag
from taskgraph.core.system.network import Device, ForcedTransport
from taskgraph.core.system.survival import Survival, choose

INFINIBAND, OMNI_PATH = Device("mlx5_0", "InfiniBand"), Device("hfi1_0", "Omni-Path")


@pytest.mark.parametrize(
    ("forced", "device", "by_default", "with_the_option"),
    [
        (None, None, Survival.ULFM, Survival.ULFM),
        (None, INFINIBAND, Survival.NONE, Survival.UCX),
        (None, Device("mlx5_2", "RoCE"), Survival.NONE, Survival.UCX),
        (None, OMNI_PATH, Survival.NONE, Survival.NONE),
        (ForcedTransport("pml ucx", is_ucx=True), None, Survival.NONE, Survival.UCX),
        (ForcedTransport("pml cm", is_ucx=False), INFINIBAND, Survival.NONE, Survival.NONE),
    ],
)
def test_the_option_matters_only_where_ulfm_would_replace_ucx(forced, device, by_default, with_the_option):
    assert choose(forced, device, wants_ucx=False).survival is by_default
    assert choose(forced, device, wants_ucx=True).survival is with_the_option


@pytest.mark.parametrize(
    ("arguments", "variable", "may_be_on"),
    [
        ("", "0", False),
        ("", "1", True),
        ("ucx_recovery=True", "0", True),
        ("ucx_recovery=False", "1", False),
        ("ucx_recovery=args.fast", "0", True),
        ("**{'ucx_recovery': True}", "0", True),
    ],
)
def test_the_option_is_read_from_the_source_before_mpi_starts(tmp_path, arguments, variable, may_be_on):
    (driver := tmp_path / "driver.py").write_text(f"import taskgraph as tg\ntg.Job('job', {arguments})\n")
    assert may_set_flag(["python", str(driver)], "ucx_recovery", {"TASKGRAPH_UCX_RECOVERY": variable}) == may_be_on

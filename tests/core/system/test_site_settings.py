"""A job follows the settings of Open MPI, wherever they are made."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from taskgraph.core.system.mpi_settings import described, effective, site_directory
from taskgraph.core.system.network import Device, avoid_uct, fast_devices, forced_transport, lost_to_ulfm
from taskgraph.testing import mpirun
from tests.helpers.pages import ROOT

INFINIBAND, OMNI_PATH = Device("mlx5_0", "InfiniBand"), Device("hfi1_0", "Omni-Path")
ANY_DEVICE = "pml_ucx_tls = any\npml_ucx_devices = any\n"
DEBIAN = "pml=^ucx mtl=^ofi btl=^uct,openib,ofi"


def write(file: Path, text: str) -> Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    return file


def test_each_place_prevails_over_the_ones_before_it(tmp_path):
    environ, options = {"HOME": str(tmp_path), "OMPI_LIBDIR_LOC": str(tmp_path / "lib")}, []

    def pml():
        return described("pml", effective(environ, options))

    file = write(tmp_path / "etc/openmpi-mca-params.conf", "pml = early\n pml=site \n# pml = no\n/*\npml = no\n*/\n")
    assert pml() == f"pml site (set in {file})"
    file = write(tmp_path / ".openmpi/mca-params.conf", "pml = user\n")
    assert pml() == f"pml user (set in {file})"
    options += ["--tune", str(file := write(tmp_path / "tuned", "-x A=1 --mca pml tuned\n"))]
    assert pml() == f"pml tuned (set in {file})"
    environ["OMPI_MCA_pml"] = "variable"
    assert pml() == "pml variable"
    options += ["--mca", "pml", "option"]
    assert pml() == "pml option"
    file = write(tmp_path / "etc/openmpi-mca-params-override.conf", "pml = fixed\n")
    assert pml() == f"pml fixed (set in {file})"


@pytest.mark.parametrize(
    ("option", "line"),
    [("--tune", '--mca pml "ob1"'), ("--am", "--mca pml ob1"), ("--tune", "-x OMPI_MCA_pml=ob1"), (None, "pml = ob1")],
)
def test_a_setting_is_read_from_a_file_as_the_real_mpirun_reads_it(tmp_path, option, line):
    file = write(tmp_path / "etc/openmpi-mca-params.conf", f"{line}\n")
    environ = mpirun.environment(os.environ, tmp_path) | ({} if option else {"OMPIHOME": str(tmp_path)})
    options = [option, str(file)] if option else []
    program = ["-c", "import os; print(os.environ['OMPI_MCA_pml'])"]
    command = mpirun.command(1, program, flags=options)
    done = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=60)
    assert effective(environ, options)["OMPI_MCA_pml"] == done.stdout.strip() == "ob1", done


@pytest.mark.parametrize(
    ("driver", "settings", "has_libfabric", "lost"),
    [
        ("mlx5_core", "", False, "RoCE (rocep1s0)"),
        ("bnxt_en", "", False, None),
        ("bnxt_en", "opal_common_ucx_devices=mlx*,bnxt*", False, "RoCE (rocep1s0)"),
        ("ice", "", True, "RoCE through libfabric (rocep1s0)"),
        ("ice", "mtl=^ofi btl=^ofi", True, None),
    ],
)
def test_a_job_gives_ulfm_up_only_for_a_device_that_open_mpi_can_use(
    tmp_path, monkeypatch, driver, settings, has_libfabric, lost
):
    device = tmp_path / "class/infiniband/rocep1s0"
    write(device / "ports/1/state", "4: ACTIVE\n")
    write(device / "ports/1/link_layer", "Ethernet\n")
    (device / "device").mkdir()
    (device / "device/driver").symlink_to(tmp_path / "drivers" / driver)
    write(tmp_path / "lib/libopen-pal.so.80", "\0libfabric.so.1\0" * has_libfabric)
    monkeypatch.setattr("taskgraph.core.system.network.fast_devices", lambda: fast_devices(tmp_path / "class"))
    variables = dict(f"OMPI_MCA_{one}".split("=") for one in settings.split())
    found = lost_to_ulfm(variables | {"OMPI_LIBDIR_LOC": str(tmp_path / "lib")})
    assert (found and str(found)) == lost
    assert found is None or found.suits_ucx == ("libfabric" not in lost)


def test_the_directory_of_a_distribution_is_read_from_its_library(tmp_path):
    file = write(tmp_path / "etc/openmpi/openmpi-mca-params.conf", "")
    write(tmp_path / "usr/lib/x86_64-linux-gnu/libopen-pal.so.80", f"\0/etc/hosts\0{file.parent}\0")
    assert site_directory({}, str(tmp_path / "usr/bin/mpirun")) == file.parent
    assert site_directory({"OMPI_LIBDIR_LOC": str(tmp_path / "usr/lib/x86_64-linux-gnu")}) == file.parent


@pytest.mark.parametrize(
    ("settings", "devices", "is_local", "forced"),
    [
        ("", [INFINIBAND], True, None),
        ("pml=ucx", [], True, ("pml ucx", True)),
        ("pml=^ob1", [], True, ("pml ^ob1", True)),
        ("pml=cm", [], True, ("pml cm", False)),
        ("pml=ucx,ob1", [], True, None),
        ("pml=ucx,ob1", [INFINIBAND], True, ("pml ucx,ob1", True)),
        ("pml=ucx,ob1", [Device("irdma0", "RoCE", "ice")], True, None),
        ("pml=^cm pml_ucx_devices=any", [], True, ("pml ^cm", True)),
        ("btl=self", [INFINIBAND], True, ("btl self", True)),
        ("btl=^tcp", [], True, None),
        ("btl=self,vader", [], False, ("btl self,vader", True)),
        ("btl=self,uct", [INFINIBAND], False, None),
        (DEBIAN, [INFINIBAND], True, None),
        (DEBIAN, [OMNI_PATH], True, ("mtl ^ofi", False)),
        ("pml=^ucx mtl=ofi", [], False, ("mtl ofi", False)),
    ],
)
def test_ulfm_is_ruled_out_by_another_pml_and_without_a_btl(settings, devices, is_local, forced):
    variables = dict(f"OMPI_MCA_{one}".split("=") for one in settings.split())
    assert forced_transport(variables, devices, is_local=is_local) == forced


@pytest.mark.parametrize(("btl", "variable"), [("^openib", "^openib,uct"), ("self,sm,tcp", None)])
def test_what_a_file_says_of_the_btls_is_kept_when_uct_is_excluded(tmp_path, monkeypatch, btl, variable):
    monkeypatch.setattr("taskgraph.core.system.network.fast_devices", lambda: [INFINIBAND])
    write(tmp_path / ".openmpi/mca-params.conf", f"btl = {btl}\n")
    avoid_uct(environ := {"HOME": str(tmp_path)})
    assert environ.get("OMPI_MCA_btl") == variable


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("is_supervised", [False, True])
@pytest.mark.parametrize("setting", ["btl self", "pml ucx"])
def test_a_healthy_job_runs_under_the_parameter_file_of_a_site(tmp_path, setting, is_supervised):
    file = write(tmp_path / ".openmpi/mca-params.conf", f"{ANY_DEVICE}{setting.replace(' ', ' = ')}\n")
    environ = mpirun.environment(os.environ, tmp_path) | {"HOME": str(tmp_path), "UCX_TLS": "self,sm"}
    driver = str(ROOT / "examples/descent.py")
    supervised = [sys.executable, "-m", "taskgraph", "run", "-n", "2", driver]
    command = supervised if is_supervised else mpirun.command(2, [driver])
    done = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stdout) == (0, "[0.986635 1.964232 2.945103 3.932194]\n"), done
    assert f"ULFM does not work with {setting} (set in {file})" in done.stderr

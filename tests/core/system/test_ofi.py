"""The component of Open MPI that costs each start a second is left out, unless somebody chose components."""

from __future__ import annotations

import pytest

from taskgraph.core.system import mpi
from taskgraph.core.system.mpi import exclude_unused_components
from taskgraph.core.system.network import Device


@pytest.fixture
def files(tmp_path):
    """The file of the installation and the user's own, as PyPI's Open MPI comes: with comments only."""
    files = tmp_path / "prefix" / "etc" / "openmpi-mca-params.conf", tmp_path / "home" / ".openmpi" / "mca-params.conf"
    for file in files:
        file.parent.mkdir(parents=True)
        file.write_text("# btl = self,sm\nbtl_tcp_if_include = eth0\n")
    return files


def chosen(tmp_path, **environ):
    variables = {"OPAL_PREFIX": str(tmp_path / "prefix"), "HOME": str(tmp_path / "home")} | environ
    exclude_unused_components(variables)
    return variables.get("OMPI_MCA_btl")


def test_it_is_left_out_where_nobody_chose(tmp_path, files):
    assert chosen(tmp_path) == "^ofi,usnic"
    for file in files:
        file.unlink()
    assert chosen(tmp_path) == "^ofi,usnic"


def test_tcp_is_left_out_where_all_ranks_are_on_one_machine_and_have_room(tmp_path, files, monkeypatch):
    here = {"OMPI_COMM_WORLD_SIZE": "4", "OMPI_COMM_WORLD_LOCAL_SIZE": "4"}
    assert chosen(tmp_path, **here) == "^ofi,usnic,tcp"
    assert chosen(tmp_path, **here | {"OMPI_COMM_WORLD_LOCAL_SIZE": "2"}) == "^ofi,usnic"
    monkeypatch.setattr(mpi, "_SEGMENT_BYTES", 2**62)
    assert chosen(tmp_path, **here) == "^ofi,usnic"


def test_it_stays_between_machines_with_a_fast_network(tmp_path, files, monkeypatch):
    monkeypatch.setattr(mpi, "fast_devices", lambda: [Device("cxi0", "Slingshot")])
    assert chosen(tmp_path) is None


def test_what_the_launch_line_says_stays(tmp_path, files):
    assert chosen(tmp_path, OMPI_MCA_btl="self,tcp") == "self,tcp"


@pytest.mark.parametrize("which", [0, 1])
def test_what_a_file_says_stays(tmp_path, files, which):
    files[which].write_text("pml = ob1\n  btl = ^openib\n")
    assert chosen(tmp_path) is None


def test_an_mpi_whose_files_are_not_known_is_left_alone(tmp_path):
    variables: dict[str, str] = {}
    exclude_unused_components(variables)
    assert variables == {}


@pytest.mark.soak
def test_a_rank_starts_without_it(mpirun):
    program = """
        import os
        from taskgraph.core.system.mpi import open_communicator
        open_communicator()
        print(os.environ.get("OMPI_MCA_btl") if "OPAL_PREFIX" in os.environ else "^ofi,usnic,tcp")
    """
    assert mpirun.run(program, ranks=1).stdout == "^ofi,usnic,tcp\n"
    assert mpirun.run(program, ranks=1, flags=["--mca", "btl", "self,sm"]).stdout != "^ofi,usnic,tcp\n"

"""Open MPI runs with settings under which only the ranks that were killed die, or the job says what to set."""

from pathlib import Path

import pytest

from taskgraph.core.system import ulfm_settings
from taskgraph.core.system.ulfm_settings import corrections, make_safe, warning
from tests.helpers.supervised import supervised
from tests.kills.series import OVER_TCP
from tests.programs import large_ring

PROGRAM = Path(__file__).parents[2] / "programs" / "long_values.py"
KILL = {"TASKGRAPH_RANKS_PER_HOST": "1", "TASKGRAPH_FAULTS": "kill rank=2 epoch=2 phase=compute.end"}
WITHOUT_PUT = "send,inplace,need-ack,need-csum,hetero-rdma"
DANGER = "may crash or block the others"


def variables(**settings):
    return {f"OMPI_MCA_{name}": value for name, value in settings.items()}


@pytest.fixture
def site(tmp_path, monkeypatch):
    """Return the environment of an installation that has its files in `tmp_path`."""
    monkeypatch.setattr(ulfm_settings, "_has_started", lambda: False)  # another test may have started MPI here
    return {"OPAL_SYSCONFDIR": str(tmp_path), "HOME": str(tmp_path)}


@pytest.mark.parametrize(
    ("flags", "is_safe"),
    [("send,put", False), ("PUT", False), ("314", False), ("0x2", False), ("send,inplace", True), ("313", True)],
)
def test_flags_of_tcp_are_replaced_only_if_they_allow_put(flags, is_safe):
    assert corrections(variables(btl_tcp_flags=flags)) == ({} if is_safe else {"btl_tcp_flags": WITHOUT_PUT})


def test_low_limits_of_a_site_are_raised_and_its_other_settings_stay(site, tmp_path):
    lines = "btl_sm_free_list_max = 64", "btl_tcp_free_list_max = 32", "pml_ob1_free_list_max = 8", "btl_tcp_flags = 1"
    (tmp_path / "openmpi-mca-params.conf").write_text("\n".join(lines))
    make_safe(environ := dict(site))
    raised = variables(btl_sm_free_list_max="2048", btl_tcp_free_list_max="-1", pml_ob1_free_list_max="-1")
    assert environ == site | raised
    assert warning(environ, has_several_machines=True, shares_machines=True) is None


@pytest.mark.parametrize(("value", "is_on"), [("true", True), ("1", True), ("False", False), ("0", False)])
def test_the_broadcast_of_failures_is_turned_off_or_else_warned_of(site, tmp_path, value, is_on):
    (tmp_path / "openmpi-mca-params.conf").write_text(f"mpi_ft_propagator_with_rbcast = {value}")
    text = warning(site, has_several_machines=False, shares_machines=True)
    assert ("--mca mpi_ft_propagator_with_rbcast false" in (text or "")) == is_on
    make_safe(site)
    assert site.get("OMPI_MCA_mpi_ft_propagator_with_rbcast") == ("false" if is_on else None)


def test_a_setting_that_the_site_enforces_is_named_with_its_file(site, tmp_path):
    (file := tmp_path / "openmpi-mca-params-override.conf").write_text("btl_tcp_flags = send,put")
    make_safe(site)
    assert "OMPI_MCA_btl_tcp_flags" not in site
    text = warning(site, has_several_machines=True, shares_machines=False)
    assert f"btl_tcp_flags send,put (set in {file})" in text and f"'btl_tcp_flags = {WITHOUT_PUT}'" in text


@pytest.mark.parametrize(
    ("btl", "has_several_machines", "uses_tcp"),
    [("", False, False), ("", True, True), ("self,tcp", False, True), ("^vader", False, True), ("^tcp", True, False)],
)
def test_only_a_job_that_uses_tcp_is_warned_of_its_flags(site, btl, has_several_machines, uses_tcp):
    text = warning(site | variables(btl=btl), has_several_machines=has_several_machines, shares_machines=True)
    assert (text is not None) == uses_tcp


@pytest.mark.soak_except(0)
@pytest.mark.parametrize(
    ("ulfm", "flags", "args"),
    [(False, ["--mca", "btl_tcp_flags", "send,put"], ["--starts-mpi"]), (False, [], []), (True, [], [])],
    ids=["with the user's flags and MPI", "plain mpirun", "with-ft"],
)
def test_only_the_killed_rank_dies_while_long_values_travel_over_tcp(mpirun, ulfm, flags, args):
    done = mpirun.run(PROGRAM, ranks=4, ulfm=ulfm, flags=[*OVER_TCP, *flags], args=args, env=KILL)
    assert (done.status, done.stdout) == (0, "right\n"), done
    assert "with 3 ranks: this" in done.stderr and "Signal: " not in done.stderr and DANGER not in done.stderr, done


@pytest.mark.soak
@pytest.mark.parametrize("btl", ["self,tcp", "self,sm"])
@pytest.mark.parametrize(("kind", "clock"), [("graph", "epoch"), ("run", "step")])
def test_a_death_is_survived_with_a_site_file_that_allows_put_and_has_few_fragments(mpirun, tmp_path, btl, kind, clock):
    limits = [f"{name}_free_list_max = 8" for name in ("btl_sm", "btl_tcp", "pml_ob1")]
    (file := tmp_path / ".openmpi/mca-params.conf").parent.mkdir()
    file.write_text("\n".join([f"btl = {btl}", "btl_tcp_if_include = lo", "btl_tcp_flags = send,put", *limits]))
    env = KILL | {"HOME": str(tmp_path), "TASKGRAPH_BACKUPS": "1", "TASKGRAPH_FAULTS": f"kill rank=2 {clock}=4"}
    arguments = ["--kind", kind, "--size", "50000", "--epochs", "10"]
    done = mpirun.run(Path(large_ring.__file__), ranks=4, args=arguments, env=env)
    assert done.status == 0 and large_ring.expected(arguments)[0] in done.stdout, done
    assert "by 3 ranks" in done.stderr and "Signal: " not in done.stderr and DANGER not in done.stderr, done


STARTS_FIRST = """
from mpi4py import MPI
import taskgraph as tg

class Idle(tg.Task):
    def set_epoch(self, ctx, epoch):
        pass

for name in "first", "second":
    job = tg.Job(name, num_tasks=2, epochs=1)
    job.set_task_builder(lambda task_id: Idle())
    assert job.start() == 0
"""


BY_A_LIBRARY = """
import atexit, ctypes, glob, os
library = ctypes.CDLL(glob.glob(os.environ["OMPI_LIBDIR_LOC"] + "/libmpi.so.*")[0], os.RTLD_GLOBAL)
library.MPI_Init(None, None)
atexit.register(library.MPI_Finalize)
"""


@pytest.mark.soak
def test_a_driver_whose_library_has_started_mpi_without_mpi4py_is_warned(mpirun):
    done = mpirun.run(STARTS_FIRST.replace("from mpi4py import MPI", BY_A_LIBRARY), ranks=2, ulfm=True, flags=OVER_TCP)
    assert done.status == 0 and done.stderr.count(DANGER) == 1, done


@pytest.mark.soak
def test_a_driver_that_starts_mpi_before_the_import_is_told_once_what_to_set(mpirun):
    done = mpirun.run(STARTS_FIRST, ranks=2, ulfm=True, flags=OVER_TCP)
    assert done.status == 0 and done.stderr.count(DANGER) == 1, done
    advice = done.stderr.partition("or pass '")[2].partition("'")[0].split()
    done = mpirun.run(STARTS_FIRST, ranks=2, ulfm=True, flags=[*OVER_TCP, *advice])
    assert done.status == 0 and DANGER not in done.stderr, done


@pytest.mark.soak
def test_taskgraph_run_chooses_the_settings_for_such_a_driver(tmp_path):
    (driver := tmp_path / "driver.py").write_text(STARTS_FIRST)
    with supervised([], ranks=2, options=OVER_TCP, program=driver) as job:
        done = job.finish(60)
    assert done.status == 0 and DANGER not in done.stderr, done

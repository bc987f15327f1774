"""Which launcher ``taskgraph run`` takes, and what it tells it."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from taskgraph import __version__
from taskgraph.cli.driver import split
from taskgraph.cli.main import main
from taskgraph.cli.run import _Launch, program
from taskgraph.core.system import slurm
from taskgraph.core.system.cores import count_cores
from taskgraph.core.system.mpi_version import Mpi, built_with
from taskgraph.core.system.slurm import expand_counts
from taskgraph.errors import UsageError
from taskgraph.launch.containers import hides_launcher
from taskgraph.launch.mpirun import Launcher, Where, find_launcher, launch_line, takes_srun
from taskgraph.launch.preload import preloading

OPEN_MPI_5 = Launcher("/mpi/mpirun", Mpi("Open MPI", "5.0.11"))
OPEN_MPI_4 = Launcher("/mpi/mpirun", Mpi("Open MPI", "4.1.4"))
HYDRA = Launcher("/mpi/mpiexec", Mpi("MPICH", "4.3"))

SAYS = {
    "open5": "mpirun (Open MPI) 5.0.3",
    "open4": "mpirun.openmpi (OpenRTE) 4.1.4",
    "hydra": "HYDRA build details:\n    Version:                                 4.3.1",
    "intel": "Intel(R) MPI Library for Linux* OS, Version 2021.9 Build 20230306",
    "other": "a program of another kind",
}


@pytest.fixture
def no_launcher_here(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))


def installed(directory: Path, kind: str, name: str = "mpirun") -> Path:
    directory.mkdir(exist_ok=True)
    path = directory / name
    path.write_text(f"#!/bin/sh\ncat <<'END'\n{SAYS[kind]}\nEND\n")
    path.chmod(0o755)
    return path


@pytest.mark.parametrize(
    ("kind", "built"),
    [
        ("open5", Mpi("Open MPI", "5.0.11")),
        ("open4", Mpi("Open MPI", "4.0.1")),
        ("hydra", Mpi("MPICH", "5.0.2")),
        ("hydra", Mpi("MVAPICH", "3.0")),
        ("intel", Mpi("Intel MPI", "2021.1")),
    ],
)
@pytest.mark.usefixtures("no_launcher_here")
def test_the_launcher_is_that_of_the_mpi_compiled_for_though_others_come_first(tmp_path, kind, built):
    others = [installed(tmp_path / other, other) for other in SAYS if other != kind]
    own = installed(tmp_path / kind, kind)
    environ = {"PATH": os.pathsep.join([*(str(path.parent) for path in others), str(own.parent), os.environ["PATH"]])}
    assert find_launcher(built, environ).path == str(own)


@pytest.mark.usefixtures("no_launcher_here")
def test_where_there_is_none_the_message_names_what_there_is(tmp_path):
    path = installed(tmp_path / "open4", "open4")
    with pytest.raises(
        UsageError, match=r"cannot find the mpirun of Open MPI 5\.0\.11.*found: .*open4/mpirun \(Open MPI 4\.1\.4\)"
    ):
        find_launcher(Mpi("Open MPI", "5.0.11"), {"PATH": f"{path.parent}{os.pathsep}{os.defpath}"})


@pytest.mark.usefixtures("no_launcher_here")
def test_where_the_launcher_fails_the_message_says_why(tmp_path):
    path = installed(tmp_path / "broken", "other")
    path.write_text("#!/bin/sh\necho 'Error: Unable to open a file' >&2; exit 1")
    with pytest.raises(UsageError, match=r"broken/mpirun \(which fails: Error: Unable to open a file\)"):
        find_launcher(Mpi("Open MPI", "5.0.11"), {"PATH": f"{path.parent}{os.pathsep}{os.defpath}"})


def test_the_launcher_is_found_without_a_home(monkeypatch):
    monkeypatch.delenv("HOME")
    done = CliRunner().invoke(main, ["run", "--dry-run", "d.py"])
    assert done.exit_code == 0, done.output


@pytest.mark.usefixtures("no_launcher_here")
def test_srun_is_taken_in_a_slurm_job_whose_mpi_has_no_launcher(tmp_path, monkeypatch):
    monkeypatch.setattr("taskgraph.launch.mpirun.built_with", lambda: HYDRA.mpi)
    installed(tmp_path / "site", "other", "mpiexec")
    outside = {"PATH": str(installed(tmp_path / "site", "other", "srun").parent)}
    (tmp_path / "site" / "cat").symlink_to(shutil.which("cat"))
    in_job = outside | {"SLURM_JOB_ID": "7"}
    assert [takes_srun(None, in_job), takes_srun("mpirun", in_job), takes_srun(None, outside)] == [True, False, False]
    installed(tmp_path / "site", "hydra")
    assert [takes_srun(None, in_job), takes_srun("srun", in_job)] == [False, True]


def test_intels_script_becomes_its_launcher_which_gets_the_ranks_of_each_host(tmp_path):
    (tmp_path / "mpirun").write_text('#!/bin/sh\nexport BOOTSTRAP=slurm\nmpiexec.hydra "$@" <&0\nexit $?\n')
    (tmp_path / "mpiexec.hydra").write_text('#!/bin/sh\necho $$ $BOOTSTRAP $1 $(cat "$2")\n')
    (tmp_path / "mpiexec.hydra").chmod(0o755)
    intel = Launcher(str(tmp_path / "mpirun"), Mpi("Intel MPI", "2021.18"))
    line = launch_line(intel, Where(ranks=4, cores=4, slots={"a": 1, "b": 3}), [], ["p"], {})
    with subprocess.Popen(line, stdout=subprocess.PIPE, text=True) as started:
        assert started.communicate(timeout=60)[0] == f"{started.pid} slurm -machinefile a:1 b:3\n"


@pytest.mark.parametrize(
    ("line", "option"),
    [
        ("apptainer exec --nv image.sif python -c pass -e", None),
        ("/usr/bin/singularity exec -B /scratch -e image python d.py", "-e"),
        ("apptainer run --containall image.sif", "--containall"),
    ],
)
def test_a_container_gets_no_library_of_the_host_and_must_keep_the_variables(line, option):
    assert preloading(line.split(), {}) == line.split()
    assert hides_launcher(line.split()) == option


def test_the_real_one_is_found():
    assert find_launcher(built_with(), os.environ).mpi.name


def test_only_open_mpi_5_survives_ranks_and_is_told_to():
    lines = [
        launch_line(launcher, Where(ranks=2, cores=4), [], ["p"], {}) for launcher in (OPEN_MPI_5, OPEN_MPI_4, HYDRA)
    ]
    assert ["ulfm" in line for line in lines] == [True, False, False]
    assert lines[2] == ["/mpi/mpiexec", "-n", "2", "p"]


def test_hydra_does_not_get_the_option_that_lets_open_mpi_oversubscribe():
    line = launch_line(HYDRA, Where(ranks=8, cores=4), ["--oversubscribe", "-l"], ["p", "--oversubscribe"], {})
    assert line == ["/mpi/mpiexec", "-n", "8", "-l", "p", "--oversubscribe"]


def test_tcp_is_left_out_where_all_ranks_are_on_one_machine(tmp_path):
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc" / "openmpi-mca-params.conf").touch()
    launcher = Launcher(str(tmp_path / "bin" / "mpirun"), OPEN_MPI_5.mpi)

    def is_left_out(where: Where, *options: str, **environ: str) -> bool:
        return "^ofi,usnic,tcp" in launch_line(launcher, where, options, ["p"], environ)

    here = Where(ranks=2, cores=4)
    assert is_left_out(here)
    assert not is_left_out(Where(ranks=2, cores=4, hosts=2))
    assert not is_left_out(here, "--hostfile", "hosts")
    assert not is_left_out(here, "--mca", "btl", "self,tcp")
    assert not is_left_out(here, PBS_NODEFILE="/nodes")


def test_ranks_are_not_bound_where_cores_are_few_and_the_user_said_nothing():
    assert "none" not in launch_line(OPEN_MPI_5, Where(ranks=4, cores=4), [], ["p"], {})
    few = launch_line(OPEN_MPI_5, Where(ranks=5, cores=4), [], ["p"], {})
    assert few[few.index("--bind-to") + 1] == "none"
    assert "--oversubscribe" in few
    assert "--oversubscribe" in launch_line(OPEN_MPI_5, Where(ranks=2, cores=4, oversubscribed=True), [], ["p"], {})
    own = launch_line(OPEN_MPI_5, Where(ranks=5, cores=4), ["--bind-to", "core", "--map-by", "ppr:2:node"], ["p"], {})
    assert own.count("--bind-to") == 1
    assert "--oversubscribe" not in own


def test_options_of_the_job_reach_ranks_on_other_hosts_by_name_and_never_by_value():
    environ = {"TASKGRAPH_ETCD_PASSWORD": "secret", "PYTHONPATH": "/lib", "HOME": "/root", "OMP_NUM_THREADS": "1"}
    line = launch_line(OPEN_MPI_5, Where(ranks=2, cores=4), [], ["p"], environ)
    assert [word for at, word in enumerate(line) if line[at - 1] == "-x"] == [
        "OMP_NUM_THREADS", "PYTHONPATH", "TASKGRAPH_ETCD_PASSWORD",
    ]  # fmt: skip
    assert "secret" not in " ".join(line)


def test_on_several_hosts_it_is_the_ranks_of_one_that_count():
    assert "none" not in launch_line(OPEN_MPI_5, Where(ranks=8, cores=4, hosts=2), [], ["p"], {})
    assert "none" in launch_line(OPEN_MPI_5, Where(ranks=9, cores=4, hosts=2), [], ["p"], {})


def test_a_silent_host_is_not_the_launchers_to_notice():
    line = launch_line(OPEN_MPI_5, Where(ranks=4, cores=4, hosts=2, in_slurm=True), [], ["p"], {})
    assert line[line.index("oob_tcp_keepalive_time") + 1] == line[line.index("prte_keepalive_time") + 1] == "0"
    assert line[line.index("plm_slurm_args") + 1] == "--no-kill"


@pytest.mark.parametrize(("launcher", "flag"), [(OPEN_MPI_5, "--host"), (OPEN_MPI_4, "--host"), (HYDRA, "-hosts")])
def test_after_a_loss_only_the_hosts_that_live_are_named(launcher, flag):
    line = launch_line(launcher, Where(ranks=3, cores=4, hosts=2, slots={"n1": 2, "n3": 1}), [], ["p"], {})
    assert line[line.index(flag) + 1] == "n1:2,n3:1"


@pytest.mark.parametrize(("text", "counts"), [("2(x3)", [2, 2, 2]), ("2(x2),1", [2, 2, 1]), ("4", [4])])
def test_what_slurm_writes_for_a_number_for_each_host_is_read(text, counts):
    assert expand_counts(text) == counts


def test_what_it_would_not_write_is_refused():
    with pytest.raises(UsageError, match="SLURM_TASKS_PER_NODE='2x3'"):
        expand_counts("2x3")


@pytest.mark.parametrize(
    ("words", "options", "command"),
    [
        (["d.py", "-n", "3"], [], [sys.executable, "d.py", "-n", "3"]),
        (["--map-by", "ppr:1:node", "d.py"], ["--map-by", "ppr:1:node"], [sys.executable, "d.py"]),
        (["--quiet", "-m", "mod", "x.py"], ["--quiet"], [sys.executable, "-m", "mod", "x.py"]),
        (["--", "sh", "d.py"], [], ["sh", "d.py"]),
        (["--quiet", "python", "d.py"], ["--quiet"], [sys.executable, "d.py"]),
        (["/usr/bin/python3.11", "-u", "-m", "mod"], [], [sys.executable, "-u", "-m", "mod"]),
        (["d.py", "python"], [], [sys.executable, "d.py", "python"]),
        (["--", "python", "d.py"], [], ["python", "d.py"]),
        (["--quiet"], ["--quiet"], []),
    ],
)
def test_the_driver_begins_where_it_is_seen_to(words, options, command):
    before, driver = split(words, _Launch.marks)
    assert (before, program(driver)) == (options, command)


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["-n", "3", "d.py", "-n", "7"], "-n 3 {python} d.py -n 7"),
        (["-np", "3", "--quiet", "d.py"], "-n 3 --quiet {python} d.py"),
        (["--map-by", "slot", "-n", "2", "d.py"], "-n 2 --map-by slot {python} d.py"),
    ],
)
def test_options_of_the_launcher_are_passed_on_and_those_of_the_driver_left_alone(words, expected):
    done = CliRunner().invoke(main, ["run", "--dry-run", *words], env={"TASKGRAPH_OUTPUTS": "0"})
    assert done.exit_code == 0, done.output
    assert done.output.strip().endswith(expected.format(python=sys.executable))


def test_without_a_driver_the_message_says_what_to_write():
    done = CliRunner().invoke(main, ["run", "-n", "3"])
    assert done.exit_code != 0
    assert "specify a Python file" in done.output


def test_the_command_tells_its_version():
    assert CliRunner().invoke(main, ["--version"]).output == f"taskgraph {__version__}\n"


def test_the_threads_of_a_core_count_once(tmp_path):
    for cpu, threads in enumerate(["0,2", "1,3", "0,2", "1,3"]):
        (tmp_path / f"cpu{cpu}" / "topology").mkdir(parents=True)
        (tmp_path / f"cpu{cpu}" / "topology" / "thread_siblings_list").write_text(f"{threads}\n")
    assert [count_cores(cpus, tmp_path) for cpus in ([0, 1, 2, 3], [0, 2], [2, 3], [0, 2, 8, 9])] == [2, 1, 2, 3]


def launched(*words: str, before: tuple[str, ...] = (), **environ: str) -> list[str]:
    """Return the CPUs that each rank may use."""
    shows = ["grep", "Cpus_allowed_list", "/proc/self/status"]
    command = [*before, sys.executable, "-m", "taskgraph", "run", *words, "--", *shows]
    done = subprocess.run(command, env=os.environ | environ, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done
    return done.stdout.split()[1::2]


def test_ranks_start_though_the_launcher_counts_fewer_cores_than_there_are_threads():
    assert len(launched("-n", "2", HWLOC_SYNTHETIC="pack:1 numa:1 core:1 pu:2", HWLOC_THISSYSTEM="1")) == 2


def test_a_job_under_taskset_has_a_rank_for_each_of_its_cores_and_stays_there():
    last = str(max(os.sched_getaffinity(0)))
    assert launched(before=("taskset", "-c", last)) == [last]


@pytest.mark.parametrize(
    ("array", "job"), [({}, "40"), ({"SLURM_ARRAY_JOB_ID": "40", "SLURM_ARRAY_TASK_ID": "3"}, "40_3")]
)
def test_slurm_is_asked_about_one_task_of_an_array_and_queues_only_that_again(tmp_path, array, job):
    """The last task that starts has the id of the whole array."""
    scontrol = tmp_path / "scontrol"
    scontrol.write_text(
        f'#!/bin/sh\necho "$*" >> {tmp_path}/asked\necho JobState=RUNNING Requeue=1 BatchHost=n1 NodeList=n2\n'
    )
    scontrol.chmod(0o755)
    environ = {"PATH": str(tmp_path), "SLURM_JOB_ID": "40", "SLURM_JOB_NODELIST": "n2", **array}
    assert slurm.allocation(environ).job == job
    assert slurm.requeue_deserted(environ)
    asked = set((tmp_path / "asked").read_text().splitlines())
    assert asked == {f"-o show job {job}", f"requeue Incomplete {job}"}


@pytest.mark.parametrize(
    ("shown", "fate"),
    [
        pytest.param("JobState=COMPLETING Reason=None PreemptTime=None EndTime=500", "CANCELLED", id="scancel"),
        pytest.param("JobState=COMPLETING Reason=None PreemptTime=480 EndTime=500", "CANCELLED", id="in grace time"),
        pytest.param("JobState=COMPLETING Reason=None PreemptTime=500 EndTime=500", "TO_BE_QUEUED", id="preemption"),
        pytest.param("JobState=COMPLETING Reason=TimeLimit PreemptTime=None EndTime=500", "TO_BE_QUEUED", id="limit"),
        pytest.param("JobState=COMPLETING Reason=BeginTime Restarts=1", "QUEUED", id="requeued by Slurm"),
        pytest.param("JobState=CANCELLED Reason=None Restarts=1", "CANCELLED", id="requeued, and then cancelled"),
        pytest.param("JobState=RUNNING Reason=None PreemptTime=None EndTime=620", "TO_BE_QUEUED", id="warning"),
    ],
)
def test_a_job_is_to_be_queued_unless_it_was_cancelled_or_slurm_has_queued_it(shown, fate):
    assert slurm.shown_fate(slurm.parse_job(shown), "0") is slurm.BatchFate[fate]


def test_the_name_the_arguments_and_the_comment_of_a_job_do_not_pass_for_its_fields():
    fields = slurm.parse_job(
        "JobId=7 JobName=a Restarts=5 UserId=me(1) GroupId=us(1) JobState=RUNNING Restarts=0 EndTime=900 "
        "Command=job.sh SubmitLine=sbatch job.sh EndTime=100 PreemptTime=100 WorkDir=/ Comment=JobState=CANCELLED\n"
    )
    assert [fields.get(key) for key in ("JobState", "Restarts", "EndTime", "PreemptTime")] == [
        "RUNNING",
        "0",
        "900",
        None,
    ]


def test_the_threads_of_a_rank_do_not_share_one_core():
    def line(**where):
        return " ".join(launch_line(OPEN_MPI_5, Where(ranks=4, cores=8, hosts=2, **where), [], ["p"], {}))

    assert "--map-by slot:PE=4" in line(threads=4, in_slurm=True)
    assert "--bind-to none" in line(threads=8, in_slurm=True) and "--bind-to none" in line(threads=4)


def test_the_credentials_of_a_store_reach_other_hosts():
    line = launch_line(OPEN_MPI_5, Where(ranks=2, cores=4), [], ["p"], {"AWS_PROFILE": "a", "FSSPEC_S3": "{}"})
    assert " ".join(line).endswith("-x AWS_PROFILE -x FSSPEC_S3 -n 2 p")


@pytest.mark.parametrize("variable", ["PRTE_MCA_plm_slurm_args", "OMPI_MCA_plm_slurm_args"])
def test_the_options_that_slurm_sets_for_the_daemons_are_kept(variable):
    where = Where(ranks=4, cores=4, hosts=2, in_slurm=True, again=True)
    line = launch_line(OPEN_MPI_5, where, [], ["p"], {variable: "--external-launcher"})
    assert line[line.index("plm_slurm_args") + 1] == "--external-launcher --no-kill --overlap"

"""Other users of the machine get nothing and break nothing. Each test is an attack, by users that root makes."""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
import logging
import os
import stat
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from taskgraph.core.engine.host.stale_runs import remove_stale_runs
from taskgraph.core.engine.host.start_cleanup import starting
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.system.host_directory import HostDir, machine
from taskgraph.core.system.mpi_files import LeftFile
from taskgraph.launch.supervisor.attempt import Attempt
from taskgraph.testing import mpirun as launcher
from taskgraph.testing.leftovers import processes
from tests.helpers.other_users import USERADD, User, add_user, remove_user

RUN = "0123456789abcdef"
ROOT = User("root", 0)


@pytest.fixture(scope="module")
def users() -> Iterator[list[User]]:
    if os.geteuid() != 0 or USERADD is None:
        pytest.skip("only root can make other users, by useradd")
    made: list[User] = []
    try:
        for name in ("mallory", "victim"):
            made.append(add_user(f"tg-{name}-{os.getpid()}"))
        yield made
    finally:
        for user in made:
            remove_user(user)


@pytest.fixture
def mallory(users: list[User]) -> User:
    return users[0]


@pytest.fixture(params=["root", "a user"])
def victim(users: list[User], request: pytest.FixtureRequest) -> User:
    return ROOT if request.param == "root" else users[1]


@pytest.fixture
def shared() -> Iterator[Path]:
    """A directory like /dev/shm: anybody may make files there, and remove their own."""
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        os.chmod(directory, 0o1777)
        yield Path(directory)


def open_to_all(path: Path, text: str) -> None:
    path.write_text(text)
    path.chmod(0o666)


def make_directory(path: Path) -> Path:
    path.mkdir()
    path.chmod(0o777)
    return path


def lay_false_trails(shared: Path, victim: User, files: list[LeftFile]) -> None:
    """Leave what a dead run of the victim's would leave, as if MPI had made these files."""
    ours, dead = f"taskgraph-{victim.uid}", "4194303 1\n"
    inside = make_directory(shared / ours)
    for note in (inside / "starting.77", shared / f"{ours}.starting.77"):
        open_to_all(note, dead + json.dumps([machine(), [], files]))
    for host in (inside / "job-01234567-0", shared / f"{ours}-job-01234567-0"):
        open_to_all(make_directory(host) / "owner", dead + machine())
        open_to_all(make_directory(host / "ranks") / "0", dead + json.dumps(files))


@pytest.mark.useradd
def test_no_file_is_deleted_because_a_stranger_lists_it(shared: Path, mallory: User, victim: User) -> None:
    def keep_files() -> None:
        home = shared / "home"
        home.mkdir(mode=0o755)
        (home / "thesis").write_text("years")
        (home / "data").mkdir()

    victim.does(keep_files)
    files = [LeftFile(str(path), path.stat().st_dev, path.stat().st_ino) for path in (shared / "home").iterdir()]
    mallory.does(partial(lay_false_trails, shared, victim, files))
    removed = victim.does(partial(remove_stale_runs, shared))
    assert {path.name for path in (shared / "home").iterdir()} == {"thesis", "data"}
    assert removed == "[]"


@pytest.mark.useradd
def test_nobody_waits_for_a_pipe_that_a_stranger_has_put_in_place_of_a_file(shared: Path, mallory: User, victim: User):
    def put_pipes() -> None:
        os.mkfifo(shared / f"taskgraph-{victim.uid}", 0o666)
        host = make_directory(shared / f"taskgraph-{victim.uid}-job-01234567-0")
        os.mkfifo(host / "owner")
        (host / "owner").chmod(0o666)

    mallory.does(put_pipes)
    assert victim.does(partial(remove_stale_runs, shared)) == "[]"


@pytest.mark.useradd
def test_names_that_a_stranger_has_taken_are_left_to_him_and_he_is_named_once(
    shared: Path, mallory: User, victim: User
) -> None:
    def take_names() -> None:
        for name in (f"taskgraph-{victim.uid}", f"taskgraph-{victim.uid}.1"):
            make_directory(shared / name)
        for pid in range(os.getpid(), os.getpid() + 500):
            note = f"taskgraph-{victim.uid}.starting.{pid}"
            open_to_all(shared / note, "")
            open_to_all(shared / f".{note}.{pid}", "")

    def begin_a_job() -> list[str]:
        said: list[str] = []
        handler = logging.Handler(logging.WARNING)
        handler.emit = lambda record: said.append(record.getMessage())  # type: ignore[method-assign]
        logging.getLogger("taskgraph").addHandler(handler)
        attempt = Attempt.begin(shared)
        with starting({}, shared):
            host = HostDir.create("job", RUN, 0, base=shared)
        for path in (host.path, attempt.directory):
            status = path.parent.stat()
            assert (status.st_uid, stat.S_IMODE(status.st_mode)) == (victim.uid, 0o700)
        host.remove()
        attempt.close()
        return said

    mallory.does(take_names)
    taken = shared / f"taskgraph-{victim.uid}"
    assert victim.does(begin_a_job) == str(
        [f"{taken} is in the way: user {mallory.name} created it: the files of this job are in {taken}.2"]
    )
    assert {path.owner() for path in shared.iterdir()} == {mallory.name}, "the victim leaves nothing"


JOB = """
import sys, time, taskgraph as tg
class Slow(tg.Task):
    def set_epoch(self, ctx, epoch):
        ctx.compose(lambda ins, outs: time.sleep(0.05))
        print("epoch", epoch, flush=True)
    def exit(self):
        print("came to its end", flush=True)
job = tg.Job("guest", 2, epochs=int(sys.argv[1]), progress="off")
job.set_task_builder(lambda task_id: Slow())
sys.exit(job.start())
"""


@pytest.mark.soak
@pytest.mark.useradd
def test_a_job_runs_where_a_stranger_was_first_and_says_so(mallory: User, tmp_path: Path) -> None:
    """In shared memory of its own, as other jobs on this machine use the real one."""
    first = f"mount -t tmpfs -o mode=1777 tmpfs /dev/shm && install -d -o {mallory.uid} /dev/shm/taskgraph-0"
    command = ["unshare", "--mount", "sh", "-c", f'{first} && exec "$@"', "sh"]
    if subprocess.run([*command, "true"], capture_output=True).returncode:
        pytest.skip("no mount namespace can be made here")
    driver = tmp_path / "driver.py"
    driver.write_text(JOB)
    done = subprocess.run(
        [*command, *launcher.command(2, [str(driver), "1"], ulfm=True)],
        capture_output=True,
        text=True,
        timeout=60,
        env=launcher.environment(os.environ, tmp_path) | {"PYTHONPATH": os.pathsep.join(sys.path)},
    )
    assert done.returncode == 0, done
    assert done.stdout.count("came to its end") == 2, done
    assert done.stderr.count(f"/dev/shm/taskgraph-0 is in the way: user {mallory.name} created it") == 1, done


def ports_of(pid: int) -> list[int]:
    """Return the ports at which a process listens. Anybody finds them by trying all."""
    links = set()
    for number in os.listdir(f"/proc/{pid}/fd"):
        with contextlib.suppress(FileNotFoundError):  # that of this very list
            links.add(os.readlink(f"/proc/{pid}/fd/{number}"))
    lines = (line.split() for kind in ("tcp", "tcp6") for line in Path("/proc/net", kind).read_text().splitlines()[1:])
    return [int(of[1].rpartition(":")[2], 16) for of in lines if of[3] == "0A" and f"socket:[{of[9]}]" in links]


@pytest.mark.useradd
def test_a_stranger_cannot_end_a_job_through_its_etcd(mallory: User, mpirun) -> None:
    def say_that_it_is_over(ports: list[int]) -> list[int]:
        """Write the key by which a job ends, at every port that takes it."""
        key, value = (
            base64.b64encode(text).decode() for text in (b"/taskgraph/guest/status", Ending(status=0).encode())
        )
        taken = []
        for port in ports:
            connection = http.client.HTTPConnection("127.0.0.1", port, timeout=5)
            with contextlib.suppress(OSError, http.client.HTTPException):
                connection.request("POST", "/v3/kv/put", json.dumps({"key": key, "value": value}))
                taken += [port] if connection.getresponse().status == 200 else []
            connection.close()
        return taken

    job = mpirun.start(JOB, ranks=2, args=[60], ulfm=True)
    job.wait_for_line("epoch 5$")
    (etcd,) = (one.pid for one in processes(job.marker) if "--data-dir" in one.command)
    taken = mallory.does(partial(say_that_it_is_over, ports_of(etcd)))
    done = job.finish()
    assert "epoch 59" in done.stdout, done
    assert taken == "[]"


LISTENS = """
import os, sys
sys.path[:0] = sys.argv[1:]
from test_other_users import ports_of
from taskgraph.core.system.mpi import open_communicator
communicator = open_communicator()
print(ports_of(os.getpid()), flush=True)
communicator.Barrier()
"""


@pytest.mark.soak_except(1)
@pytest.mark.parametrize("ulfm", [False, True])
def test_ranks_of_one_machine_listen_at_no_port(mpirun, ulfm: bool) -> None:
    done = mpirun.run(LISTENS, ranks=2, args=[Path(__file__).parent, Path(__file__).parents[3]], ulfm=ulfm)
    assert done.stdout.splitlines() == ["[]", "[]"], done


@pytest.mark.soak
@pytest.mark.useradd
def test_who_has_started_mpi_before_the_job_is_told_once_that_others_can_connect(mpirun, mallory: User) -> None:
    with subprocess.Popen(["sleep", "60"], user=mallory.uid) as somebody:
        done = mpirun.run("from mpi4py import MPI\n" + JOB, ranks=2, args=[1])
        somebody.kill()
    assert done.stderr.count("listen for TCP connections") == 1, done

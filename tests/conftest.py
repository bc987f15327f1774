"""What several test files use."""

from __future__ import annotations

import gc
import os
import random
import tempfile
import threading
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import chdir, closing
from itertools import groupby
from pathlib import Path

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings, strategies
from hypothesis.internal.conjecture import providers

from taskgraph.core.checkpoints import stop_signals
from taskgraph.core.system import thread_variables
from taskgraph.core.system.file_use import FILE_USE
from taskgraph.core.system.processes import clock_of_machine, descendants
from taskgraph.testing import spmd
from tests.helpers import selection
from tests.helpers.forked import ForkServer
from tests.helpers.program_runs import forget_program

HAS_FIXED_SEEDS = os.environ.get("SEEDS") != "random"

settings.register_profile(
    "taskgraph",
    derandomize=HAS_FIXED_SEEDS,
    max_examples=selection.scaled(100),
    database=None,
    print_blob=True,
    deadline=None,  # a busy machine is no failure
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("taskgraph")
if HAS_FIXED_SEEDS:
    # Hypothesis also draws the literals of whichever modules earlier tests have imported, and has no setting for that.
    providers._get_local_constants = providers.Constants
os.environ.setdefault("OMP_NUM_THREADS", "1")  # the idle threads of libraries would spin while other tests wait


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Let ``make test`` run without PyTorch: it does not open the files that import it, and none of them is quick."""
    is_for_quick_tests = config.getoption("markexpr") == "quick" and collection_path.match("test_*.py")
    return True if is_for_quick_tests and selection.imports_torch(collection_path) else None


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Set the markers by which the Makefile chooses tests. Here a file still has all cases, whichever are asked for."""
    report = yield
    tests = (item for item in report.result if isinstance(item, pytest.Function))
    for _, cases in groupby(tests, lambda item: item.originalname):
        selection.mark(list(cases))
    return report


def pytest_collection_finish() -> None:
    """Keep the collected tests out of later garbage collections, which would each walk all of them."""
    # Its first test makes Hypothesis ask what refers to its generator. Python 3.14 would have frozen the answer.
    given(strategies.none())(lambda _: None)()
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def outside_the_checkout(request: pytest.FixtureRequest) -> Iterator[None]:
    """Give each file of tests a working directory, since jobs keep their journals and replay files there."""
    if request.path.parent.name in ("cluster", "kubernetes", "nfs", "scale"):  # their hosts do not see our /tmp
        yield
        return
    parent = os.environ.get("TESTS_WORK_IN")  # see tests/storage/stand_in.py
    with tempfile.TemporaryDirectory(prefix="tests-", dir=parent) as directory, chdir(directory):
        os.chmod(directory, 0o755)  # some tests become another user
        yield


@pytest.fixture
def new_account(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove every variable for threads, from this process and from the jobs that it starts."""
    monkeypatch.setattr("taskgraph.testing.mpirun.ONE_THREAD", {})
    for name in (*thread_variables.USUAL, "SLURM_CPUS_PER_TASK", "SLURM_JOB_CPUS_PER_NODE", "SLURM_CPUS_ON_NODE"):
        monkeypatch.delenv(name, raising=False)


class Jobs:
    """Starts real MPI jobs for one test, and remembers them."""

    def __init__(self) -> None:
        self.started: list[spmd.RunningJob] = []

    def start(
        self,
        program: Path | str,
        *,
        ranks: int,
        args: Sequence[object] = (),
        env: Mapping[str, str] | None = None,
        ulfm: bool = False,
        flags: Sequence[str] = (),
        cwd: Path | None = None,
    ) -> spmd.RunningJob:
        """Start a job, as `spmd.start` does."""
        job = spmd.start(program, ranks=ranks, args=args, env=env, ulfm=ulfm, flags=flags, cwd=cwd)
        self.started.append(job)
        return job

    def run(
        self,
        program: Path | str,
        *,
        ranks: int,
        args: Sequence[object] = (),
        env: Mapping[str, str] | None = None,
        timeout_s: float = 60.0,
        ulfm: bool = False,
        flags: Sequence[str] = (),
        cwd: Path | None = None,
    ) -> spmd.Completed:
        """Run a job to its end, as `spmd.run` does."""
        return self.start(program, ranks=ranks, args=args, env=env, ulfm=ulfm, flags=flags, cwd=cwd).finish(timeout_s)


@pytest.fixture
def mpirun() -> Iterator[Jobs]:
    """Run MPI jobs that can leave nothing behind: what a test has not finished is ended, and fails it."""
    jobs = Jobs()
    left = []
    try:
        yield jobs
    finally:
        for job in jobs.started:
            left += job.settle(2.0)  # another job that ends at this moment may still have files
            job.end()
    assert not left, "the test left behind: " + "; ".join(left)


@pytest.fixture(scope="session")
def forked() -> Iterator[ForkServer]:
    """Run scripts of one process, without the time that Python and its imports take."""
    with closing(ForkServer()) as server:
        yield server


@pytest.fixture(autouse=True)
def no_files_of_other_tests() -> None:
    """Let each test stand for a new script. The files that earlier ones have opened would count as its inputs."""
    FILE_USE.clear()
    stop_signals.PENDING_STOP.take()


@pytest.fixture(autouse=True)
def no_jobs_of_other_tests() -> Iterator[None]:
    """Forget a test's jobs. Otherwise the exit of pytest would turn to their stores, whose servers are gone by then."""
    yield
    forget_program()


@pytest.fixture
def as_in_a_notebook(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a test start a job again with other values, which then count as an edit and not as another trial."""
    monkeypatch.setattr("sys.ps1", ">>> ", raising=False)


@pytest.fixture(autouse=True)
def no_subprocesses_of_other_tests(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the servers that earlier tests have left to this process. A signal would discard an epoch for them."""
    began = int(clock_of_machine() * os.sysconf("SC_CLK_TCK"))
    monkeypatch.setattr(stop_signals, "descendants", lambda me: [one for one in descendants(me) if one.start >= began])


@pytest.fixture(autouse=True)
def no_small_pids() -> None:
    """Use up the ids around the point where they wrap. A job takes a number for its pid only if that is over 1,000."""
    most = int(Path("/proc/sys/kernel/pid_max").read_text())
    for _ in range(5000):
        if 1000 < int(Path("/proc/loadavg").read_text().split()[-1]) < most - 2000:
            return
        (thread := threading.Thread()).start()
        thread.join()


@pytest.fixture(autouse=True)
def seeded_generators() -> None:
    """Make the global generators independent of the tests that have run before."""
    if HAS_FIXED_SEEDS:
        random.seed(0)
        np.random.seed(0)


@pytest.fixture
def concurrent_ranks(monkeypatch):
    """Let tasks wait for each other in `taskgraph.testing.run`, whose threads otherwise take turns to run them."""
    monkeypatch.setattr("taskgraph.graph.definition.UserGraph.runs_in_threads", lambda self: None)

"""Start launches, judge their jobs, and count what these have met."""

import os
import pickle
import re
import shutil
import tempfile
import time
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path

import psutil

import taskgraph
from taskgraph.testing import mpirun
from taskgraph.testing.leftovers import MARKER
from taskgraph.testing.spmd import JobHung, LeftBehind, RunningJob
from tests.helpers import over_ucx
from tests.helpers.endings import has_ended
from tests.kills import model, plans, writes
from tests.kills.program import timeline

ROOT = Path(__file__).resolve().parents[2]
OVER_TCP = ("--mca", "pml", "ob1", "--mca", "btl", "self,tcp", "--mca", "btl_tcp_if_include", "lo")
NETWORKS = {
    "shared memory": over_ucx.Network("shared memory", options=("--mca", "pml", "ob1", "--mca", "btl", "self,sm")),
    "TCP": over_ucx.Network("TCP", over_ucx.OWN_NETWORK, OVER_TCP),
    "UCX": replace(over_ucx.TCP, env=over_ucx.TCP.env | {"TASKGRAPH_UCX_RECOVERY": "1"}),
}
LIMIT_S = 120.0
"""A job that takes longer counts as hung."""
STATE_IS_LOST, RESULT_IS_LOST = "to survive this, use backups=", "the result is lost"
WRONG = "has WRONG results"
CRASH = re.compile(r"Signal: |killed by SIG(?!KILL|ALRM)|ERROR: AddressSanitizer")


@dataclass
class Outcome:
    """What became of a launch.

    Attributes
    ----------
    problem, job, details
        What was wrong, in a few words, in which job, and the output. The problem is empty if all was right.
    suspects
        The programs of that job whose results are wrong.
    deaths
        The number of ranks that have died in each job that was right.
    refusals
        How many jobs have rightly refused to go on with a file that several tasks write.
    moves
        In how many of them tasks have moved without a death.
    met
        In how many jobs that have survived a death each path and each feature has occurred.
    """

    launch: plans.Launch
    problem: str = ""
    job: int = 0
    details: str = ""
    suspects: list = field(default_factory=list)
    deaths: list = field(default_factory=list)
    relaunches: int = 0
    refusals: int = 0
    moves: int = 0
    seconds: float = 0.0
    met: Counter = field(default_factory=Counter)

    def __str__(self):
        launch, verdict = self.launch, f"job {self.job} {self.problem}" if self.problem else "right"
        programs = sum(len(job.programs) for job in launch.jobs)
        return (
            f"{programs} programs in {len(launch.jobs)} jobs on {launch.ranks} ranks over {launch.network}, "
            f"{sum(self.deaths)} deaths, {self.seconds:.0f} s: {verdict}{' after a relaunch' * bool(self.relaunches)}"
        )


class Notes:
    """What the processes of one job have written into its directory."""

    def __init__(self, directory):
        self.directory, self.texts = directory, [path.read_text() for path in directory.glob("notes.*")]

    def all(self, word, texts=None):
        return re.findall(rf"^{word} (.*)", "".join(self.texts if texts is None else texts), re.MULTILINE)

    @property
    def dead(self):
        """The ranks that have begun the job, and have not returned from it. Without failures, each is -1."""
        unfinished = [text for text in self.texts if not self.all("status", [text])]
        return {int(rank) for text in unfinished for rank in self.all("rank", [text]) or [-1]}

    def lines_of(self, name):
        return [line for path in self.directory.glob(name) for line in path.read_text().splitlines()]


def start(launch, jobs, directory, limit_s):
    """Run some jobs of a launch, by number. Raises JobHung, or LeftBehind if processes or shared memory remain."""
    (directory / "jobs.pickle").write_bytes(pickle.dumps(jobs))
    for number in jobs:
        (directory / str(number)).mkdir(exist_ok=True)
    home, network = Path(tempfile.mkdtemp(prefix="kills-")), NETWORKS[launch.network]
    (home / "tmp").mkdir()
    env = mpirun.environment(os.environ, home / "tmp") | {MARKER: uuid.uuid4().hex, "PYTHONPATH": str(ROOT)}
    env |= {"TASKGRAPH_RANKS_PER_HOST": str(launch.per_host), "OMPI_MCA_mpi_yield_when_idle": "1"}
    env |= {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}  # of the network's namespace
    env |= network.env | {name: str(value) for name, value in launch.limits.items()}
    command = mpirun.command(launch.ranks, ["-m", "tests.kills.rank", "jobs.pickle"], flags=network.options)
    with RunningJob([*network.prefix, *command], env, home, directory) as running:
        wait_while_jobs_begin(running, directory, limit_s)
        return running.finish(0.1, settle_s=30)


def wait_while_jobs_begin(running, directory, limit_s):
    """Wait until a launch has ended, or has begun no job for `limit_s` seconds."""
    begun, since, launcher = 0, time.monotonic(), psutil.Process(running.pid)
    while not has_ended(launcher, 3) and time.monotonic() < since + limit_s:
        running.wait(0.001)  # this notes its shared memory, which costs too much to do it more often
        if begun < (now := len(list(directory.glob("*/notes.*")))):
            begun, since = now, time.monotonic()


def is_excused(job, output, has_relaunched):
    """Return whether the deaths of a job excuse the way in which it has failed."""
    if job.interruption:
        return not has_relaunched
    if job.failures and STATE_IS_LOST in output:
        return job.failures.may_lose_state
    return job.failures and RESULT_IS_LOST in output and (job.kind == "run" or job.options.get("results") == "main")


def problem_of(job, notes, output):
    """Return what is wrong with a job that has ended, or an empty text."""
    if set(notes.all("status")) != {str(job.status)} or not notes.all("results"):
        return "has failed"
    if notes.dead - set(job.failures.victims if job.failures else ()):
        return "has lost a rank that was not killed"
    digests, calls = model.run(job.programs, job.seed, job.kind)
    if notes.all("results") != [" ".join(map(str, digests))]:
        return WRONG
    made, commits = notes.lines_of("calls.*"), notes.lines_of("commits")
    if sorted(made) != sorted(calls):
        return "has made the wrong calls of on_commit"
    if job.counts_commits and [*map(int, commits)] != [*range(len(timeline(job.programs)))]:
        return "has made the wrong calls of committed"
    if job.writes and writes.files_in(notes.directory) != expected_files(job):
        return "has WRONG files"
    if "NOT PROTECTED" in output:
        return "has raised a false alarm"
    if max(map(int, notes.all("unused")), default=0) > plans.MOST_UNUSED_BYTES:
        return "has leaked shared memory"
    return ""


def expected_files(job):
    """Return what the files of a job hold after a plain run."""
    programs = [job.programs[number] for number, _ in timeline(job.programs)]
    epochs = [
        [epoch for epoch, program in enumerate(programs) if job.kind == "run" or task not in program.idlers]
        for task in range(programs[0].tasks)
    ]
    with tempfile.TemporaryDirectory() as name:
        return writes.expected(job.writes, epochs, Path(name))


def play(launch, limit_s=LIMIT_S):
    """Run a launch. If a job has rightly failed, launch it again with the later ones, as a user would."""
    outcome, jobs = Outcome(launch), dict(enumerate(launch.jobs))
    with tempfile.TemporaryDirectory(prefix="kills-") as name:
        while jobs and not outcome.problem:
            try:
                done = start(launch, jobs, Path(name), limit_s)
            except (JobHung, LeftBehind) as error:
                outcome.job = max((int(path.parent.name) for path in Path(name).glob("*/notes.*")), default=0)
                outcome.problem = "hangs" if isinstance(error, JobHung) else "leaves something behind"
                outcome.details = str(error)
                break
            outcome.seconds += done.seconds
            jobs = judge(outcome, jobs, Path(name), done)
    return outcome


def judge(outcome, jobs, directory, done):
    """Add the jobs of one ``mpirun`` to an outcome. Return those that have to be launched again."""
    outcome.details = str(done)
    for number, job in jobs.items():
        notes, outcome.job = Notes(directory / str(number)), number
        output = done.stderr.partition(f"job {number} begins")[2]
        until_next = output.partition(f"job {number + 1} begins")[0]
        outcome.problem = "has crashed a rank" if CRASH.search(until_next) else problem_of(job, notes, until_next)
        is_refused = writes.SEVERAL_WRITERS in until_next and "out.shared" in until_next
        if outcome.problem == "has failed" and is_refused:
            outcome.problem, outcome.refusals = "", outcome.refusals + 1
            return {}
        if outcome.problem == "has failed" and is_excused(job, until_next, outcome.relaunches):
            outcome.problem, outcome.relaunches = "", outcome.relaunches + 1
            for path in notes.directory.glob("notes.*" if "checkpoint" in job.options else "*"):
                shutil.rmtree(path) if path.is_dir() else path.unlink()
            (notes.directory / "launched again").touch()
            for later in range(number + 1, max(jobs) + 1):
                shutil.rmtree(directory / str(later))
            return {number: replace(job, failures=plans.Failures())} | {n: jobs[n] for n in jobs if n > number}
        if outcome.problem == WRONG:
            pairs = zip(model.run(job.programs, job.seed, job.kind)[0], notes.all("results")[0].split(), strict=True)
            outcome.suspects = [at for at, (right, found) in enumerate(pairs) if str(right) != found]
            outcome.details += f"\nprograms with wrong results: {outcome.suspects}"
        if outcome.problem:
            return {}
        outcome.deaths.append(len(notes.dead))
        outcome.moves += "tasks move at" in until_next
        if notes.dead:
            outcome.met.update({*notes.all("path"), *plans.features(outcome.launch, job)})
    if done.status != job.status:
        outcome.problem = f"is right, but mpirun has the status {done.status}"
    return {}


def play_all(launches, at_a_time=2, limit_s=LIMIT_S):
    """Yield the outcome of each launch."""
    with ThreadPoolExecutor(at_a_time) as pool:
        try:
            yield from pool.map(play, launches, [limit_s] * len(launches))
        finally:
            pool.shutdown(cancel_futures=True)


def all_paths():
    """Return the name of each path that the source reports with ``took``."""
    sources = [path for path in Path(taskgraph.__file__).parent.rglob("*.py*") if path.suffix in (".py", ".pyx")]
    calls = [call for path in sources for call in re.findall(r'\btook\((".*)', path.read_text(encoding="utf-8"))]
    return {name for call in calls for name in re.findall(r'"([^"]+)"', call)}


def coverage(outcomes):
    """Return in how many jobs that have survived a death each path and each feature has occurred."""
    launches = map(plans.with_kills, range(100))
    wanted = all_paths().union(*(plans.features(launch, job) for launch in launches for job in launch.jobs))
    counts = sum((outcome.met for outcome in outcomes), Counter())
    return {name: counts[name] for name in sorted(wanted)}


def few_that_cover(outcomes):
    """Return the names of few outcomes that have met everything twice between them, as far as all of them have."""
    missing, chosen = Counter(dict.fromkeys(coverage(outcomes.values()), 2)), []
    while len(chosen) < len(outcomes):
        gains = {name: (one.met & missing).total() for name, one in outcomes.items() if name not in chosen}
        if not gains[best := max(gains, key=gains.get)]:
            break
        chosen.append(best)
        missing -= outcomes[best].met
    return chosen

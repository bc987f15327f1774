"""Run plans as real jobs, judge them, and count what they have met."""

import json
import os
import re
import tempfile
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field
from pathlib import Path

import taskgraph
from taskgraph.testing import mpirun
from taskgraph.testing.leftovers import MARKER
from taskgraph.testing.spmd import JobHung, LeftBehind, RunningJob
from tests.helpers import over_ucx
from tests.kills import model, plans

ROOT = Path(__file__).resolve().parents[2]
OVER_TCP = ("--mca", "pml", "ob1", "--mca", "btl", "self,tcp", "--mca", "btl_tcp_if_include", "lo")
LIMIT_S, LARGE_LIMIT_S = 90.0, 400.0
STATE_IS_LOST, RESULT_IS_LOST = "to survive this, use backups=", "the result is lost"


@dataclass
class Outcome:
    """What became of a plan. `problem` is empty if all was right. `met` has its paths and features, if a rank died."""

    plan: object
    problem: str = ""
    deaths: int = 0
    was_launched_again: bool = False
    seconds: float = 0.0
    met: set = field(default_factory=set)

    def __str__(self):
        plan, verdict = self.plan, self.problem.partition("\n")[0] or "right"
        again = " after a second launch" * self.was_launched_again
        return (
            f"seed {plan.seed}: {plan.kind} on {plan.ranks} ranks over {plan.network}, level {plan.level}, "
            f"{self.deaths} deaths, {self.seconds:.0f} s: {verdict}{again}"
        )


def all_paths():
    """Return the name of each path that the source reports with ``took``."""
    sources = [path for path in Path(taskgraph.__file__).parent.rglob("*.py*") if path.suffix in (".py", ".pyx")]
    calls = [call for path in sources for call in re.findall(r'\btook\((".*)', path.read_text(encoding="utf-8"))]
    return {name for call in calls for name in re.findall(r'"([^"]+)"', call)}


def launch(plan, directory):
    """Run a job to its end. Raises JobHung, or LeftBehind if it leaves processes or shared memory."""
    (directory / "plan.json").write_text(json.dumps(asdict(plan.without_failures())))  # the same for a second launch
    home = Path(tempfile.mkdtemp(prefix="kills-"))
    (home / "tmp").mkdir()
    words = ["-m", "tests.kills.program", "plan.json"]
    env = mpirun.environment(os.environ, home / "tmp") | {MARKER: uuid.uuid4().hex, "PYTHONPATH": str(ROOT)}
    env |= {"TASKGRAPH_RANKS_PER_HOST": str(plan.per_host), "OMPI_MCA_mpi_yield_when_idle": "1"}
    env["FAILURES"] = json.dumps([plan.faults, plan.alarms, plan.late])
    if plan.network == "UCX":
        command = [*over_ucx.TCP.prefix, *mpirun.command(plan.ranks, words)]
        env |= over_ucx.TCP.env | {"TASKGRAPH_UCX_RECOVERY": "1"}
    else:
        command = mpirun.command(plan.ranks, words, flags=OVER_TCP)
    with RunningJob(command, env, home, directory) as job:
        return job.finish(LIMIT_S if plan.thresholds else LARGE_LIMIT_S, settle_s=30)


def may_fail(plan, done):
    """Return whether the deaths of a plan excuse the way in which its job has failed."""
    if STATE_IS_LOST in done.stderr:
        return plan.may_lose_state
    return RESULT_IS_LOST in done.stderr and (plan.kind == "run" or plan.results == "main")


def play(plan):
    """Run a plan. A job that has rightly failed is launched once more, as a user would."""
    outcome = Outcome(plan)
    with tempfile.TemporaryDirectory(prefix="kills-") as name:
        directory = Path(name)
        try:
            done = launch(plan, directory)
            outcome.seconds = done.seconds
            notes = "".join(path.read_text() for path in directory.glob("notes.*"))
            outcome.deaths = done.stderr.count("fault injected: ") + notes.count("alarm set")
            if done.status and may_fail(plan, done):
                outcome.was_launched_again, done = True, launch(plan.without_failures(), directory)
        except (JobHung, LeftBehind) as error:
            outcome.problem = f"{type(error).__name__}\n{plan}\n{error}"
            return outcome
    unused = max(map(int, re.findall(r"^unused (\d+)", notes, re.MULTILINE)), default=0)
    if done.status or set(re.findall(r"^result (\w+)", done.stdout, re.MULTILINE)) != {model.plain(plan)}:
        outcome.problem = f"{'failed' if done.status else 'WRONG'}\n{plan}\n{done}"
    elif unused > plans.MOST_UNUSED_BYTES:
        outcome.problem = f"a host has leaked {unused} bytes of shared memory\n{plan}\n{done}"
    elif outcome.deaths and not outcome.was_launched_again:
        outcome.met = {*re.findall(r"^path (.*)", notes, re.MULTILINE), *plan.features}
    return outcome


def play_all(drawn, at_a_time=2):
    """Yield the outcome of each plan."""
    with ThreadPoolExecutor(at_a_time) as pool:
        yield from pool.map(play, drawn)


def coverage(outcomes):
    """Return in how many jobs that have survived a death each path and each feature has occurred."""
    wanted = all_paths().union(*(plans.draw(seed).features for seed in range(200)))
    counts = Counter(name for outcome in outcomes for name in outcome.met)
    return {name: counts[name] for name in sorted(wanted)}

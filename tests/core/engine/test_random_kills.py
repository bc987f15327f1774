"""Random programs have the results of plain NumPy, on any placement and with kills: see `tests.kills`."""

import subprocess
import sys

import pytest

from taskgraph import thresholds
from tests.helpers.over_ucx import needs_own_network
from tests.kills import plans, series, shrink
from tests.kills.__main__ import IMPORTS, script
from tests.kills.program import Flow, Program, source

SEEDS = [23, 58, 95, 104, 119, 170, 212, 94, 149, 6, 246, 161, 10, 87, 47]
"""Few seeds that cover everything twice between them, since some paths depend on timing. The first seven usually cover
it once, and the test ends there. ``make kills-test`` runs hundreds."""


def assert_right(outcomes):
    for outcome in outcomes:
        assert not outcome.problem, f"{outcome}\n{outcome.details}"


def test_a_seed_can_lower_each_threshold():
    real = {name: value for name, value in vars(thresholds).items() if name.isupper() and name != "EAGER_BYTES"}
    assert plans.LOW_THRESHOLDS.keys() == real.keys()
    assert all(max(values) < real[name] for name, values in plans.LOW_THRESHOLDS.items())


def test_a_saved_launch_is_the_one_that_was_drawn():
    for launch in *plans.without_kills(0), *map(plans.with_kills, range(20)):
        assert shrink.is_valid(launch)
        exec(f"{IMPORTS}saved = {source(launch)}", names := {})
        assert names["saved"] == launch


def test_shrinking_leaves_only_what_a_failure_needs():
    def fails(launch):
        flows = (flow for program in launch.jobs[-1].programs for flow in program.sent(0, is_last=True))
        return any(flow.put == "lend" for flow in flows)

    launches = (launch for seed in range(100) for launch in plans.without_kills(seed))
    [job] = shrink.shrink(next(filter(fails, launches)), fails, budget_s=600).jobs
    [program] = job.programs
    [flow] = program.flows
    assert (job.thresholds, list(job.options)) == ({}, ["backups"])
    assert program == Program(program.tasks, ((flow,),), (0,))
    assert (flow.put, flow.get, flow.size, flow.value) == ("lend", Flow.get, Flow.size, Flow.value)


def test_the_model_does_not_import_taskgraph():
    code = "import sys, tests.kills.model, tests.kills.generator; sys.exit('taskgraph' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], cwd=series.ROOT, check=True, timeout=60)


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("seed", range(100))
def test_a_drawn_program_is_an_ordinary_script_that_passes_the_check(tmp_path, seed):
    (tmp_path / "drawn.py").write_text(script(seed))
    command = [sys.executable, "-m", "taskgraph", "check", "drawn.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0 and "after one of them was killed" in done.stdout, done.stdout + done.stderr


@needs_own_network
def test_programs_have_the_results_of_plain_numpy_on_each_placement():
    assert_right(series.play_all(plans.without_kills(0), at_a_time=1))


@needs_own_network
@pytest.mark.timeout(1200)
def test_tiny_jobs_on_all_paths_survive_with_the_result_of_plain_numpy():
    missing, seeds = set(series.coverage([])), iter(SEEDS)
    while missing and (seed := next(seeds, None)) is not None:
        assert_right([outcome := series.play(plans.with_kills(seed))])
        missing -= outcome.met.keys()
    assert not missing


@needs_own_network
def test_jobs_survive_a_death_while_their_tasks_move_to_idle_ranks():
    assert_right([series.play(plans.with_spares(0))])


@needs_own_network
@pytest.mark.soak
@pytest.mark.parametrize("seed", range(4))
def test_so_do_large_jobs(seed):
    assert_right([series.play(plans.with_kills(seed, is_large=True), 4 * series.LIMIT_S)])

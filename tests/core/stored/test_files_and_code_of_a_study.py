"""What a repeated script must not lose or overlook: generated code, logs, mapped arrays, and a signal between jobs."""

import signal

import pytest

from tests.core.checkpoints.test_stale_results import COMPUTED, RETURNED, VERSION, WITH_GAIN_5, Study

pytestmark = pytest.mark.slow


@pytest.fixture
def study(forked, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Study(forked, tmp_path)


# ---- generated code ----

MAKE = "def make(text, **names): exec(text, names); return names['gain']\n"
GENERATED = {
    "exec": {"before": MAKE + "gain = make('def gain(): return GAIN')", "gain": "gain()"},
    "its variable": {"before": "gain = eval('lambda: k', {'k': GAIN})", "gain": "gain()"},
    "its helper": {"before": MAKE + "gain = make('def k(): return GAIN\\ndef gain(): return k()')", "gain": "gain()"},
    "wrapped": {"before": MAKE + "gain = np.vectorize(make('def gain(x): return GAIN'))", "gain": "gain(0)"},
    "in an object": {"before": MAKE + "args.laws = [make('def gain(): return GAIN')] * 40", "gain": "args.laws[0]()"},
    "lambdify": {"before": "import sympy; x = sympy.Dummy(); gain = sympy.lambdify(x, GAIN * x)", "gain": "gain(1)"},
}


@pytest.mark.parametrize("form", GENERATED)
def test_a_version_does_not_vouch_for_a_generated_function(study, form):
    if form == "lambdify":
        pytest.importorskip("sympy")
    for gain, end, outcome in [("1", "", COMPUTED), ("1", "'an edit'", RETURNED), ("5", "", WITH_GAIN_5)]:
        study.write(**{name: text.replace("GAIN", gain) for name, text in GENERATED[form].items()}, end=end)
        assert study(**VERSION) == outcome


# ---- logs ----

LOGGER = "import logging; logger = logging.getLogger('study'); "
REPORT = "def report(rate): logger.warning('rate %d', rate)"
LOGS = {
    "handler": f"{LOGGER}logger.addHandler(logging.FileHandler('study.log', MODE))\n{REPORT}",
    "basicConfig": f"{LOGGER}logging.basicConfig(filename='study.log', filemode=MODE)\n{REPORT}",
    "redirected": "sys.stderr = open('study.log', MODE)\ndef report(rate): print('rate', rate, file=sys.stderr)",
}


@pytest.mark.parametrize("form", LOGS)
@pytest.mark.parametrize("stopped", [1, 2], ids=["unfinished job", "finished job"])
def test_a_log_that_the_driver_empties_is_named_once_and_changes_nothing_else(study, tmp_path, form, stopped):
    study.write(before=LOGS[form].replace("MODE", "'w'"), step="ctx.on_commit(report, rate)")
    assert study.stopped(stopped, TASKGRAPH_RESUME="auto") == 75
    computed, results = study(TASKGRAPH_RESUME="auto", TASKGRAPH_STRICT=1)
    assert (computed, results, study.status) == ([2] if stopped == 1 else [], [4, 8], 0)
    assert (study.said + (tmp_path / "study.log").read_text()).count("has emptied study.log") == 1


@pytest.mark.parametrize(
    "parts",
    [
        {"before": LOGS["handler"].replace("MODE", "'a'"), "step": "ctx.on_commit(report, rate)"},
        {"before": "table = open('study.log', 'w')", "after": "print(rate, file=table, flush=True)"},
    ],
    ids=["appended to", "written by the driver"],
)
def test_no_other_file_is_taken_for_a_lost_log(study, parts):
    study.write(**parts)
    study.stopped(2)
    assert study() == RETURNED and "study.log" not in study.said


# ---- mapped arrays ----

MAP = "np.memmap(f'sums{NAME}', 'f8', MODE, shape=(3, 5))"
ADD = "SUMS[rate, ctx.epoch + 1] = SUMS[rate, ctx.epoch] + rate; self.u[...] = SUMS[rate, ctx.epoch + 1]"
MAPPINGS = {
    "global": {"before": f"sums = {MAP}".replace("{NAME}", ""), "step": ADD.replace("SUMS", "sums")},
    "view in a dict": {
        "before": f"arrays = dict(sums=np.asarray({MAP})[:])".replace("{NAME}", ""),
        "step": ADD.replace("SUMS", "arrays['sums']"),
    },
    "init": {
        "init": f"self.sums = {MAP}".replace("NAME", "self.rate}-{framework.task_id"),
        "step": ADD.replace("SUMS", "self.sums"),
    },
}


def with_mode(parts, mode):
    return {name: text.replace("MODE", mode) for name, text in parts.items()}


@pytest.mark.parametrize("form", MAPPINGS)
@pytest.mark.parametrize("resume", ["auto", "changed"])
def test_a_job_does_not_go_on_from_a_mapped_array_that_was_emptied(study, form, resume):
    study.write(**with_mode(MAPPINGS[form], "'w+'"))
    assert study.stopped(1) == 75
    for _ in range(2):
        assert (study(TASKGRAPH_RESUME=resume), study.status) == (([], []), 1)
        assert "sums" in study.said and "'r+'" in study.said
    assert (study(TASKGRAPH_RESUME="never"), study.status) == (COMPUTED, 0)


def test_with_the_remedy_it_does(study):
    study.write(**with_mode(MAPPINGS["global"], "'r+' if os.path.exists('sums') else 'w+'"))
    assert study.stopped(1) == 75
    assert (study(), study.status) == (([2], [4, 8]), 0)


def test_nor_does_a_later_job_read_what_an_earlier_one_has_lost(study):
    study.write(
        before="sums = np.memmap('sums', 'f8', 'w+', shape=4)",
        step="sums[ctx.epoch] = 1",
        after="break",
        end="""
class Reader(Cell):
    def step(self, ins, outs):
        self.u += sums.sum()
job = tg.Job("reader", 2, epochs=1, checkpoint="saved")
job.set_task_builder(lambda task_id: Reader(0))
job.start()
print("result", job.results[1])""",
    )
    assert study.stopped(1) == 75
    assert (study(), study.status) == (([], []), 1) and "strict=False" in study.said
    assert (study(TASKGRAPH_STRICT=0), study.status) == (([], [4]), 1) and "'r+'" in study.said
    assert (study(), study.status) == (([1], [4, 4]), 0)


@pytest.mark.parametrize(
    "parts",
    [
        {"before": "gains = np.memmap('gains', 'f8', 'w+', shape=1); gains[0] = 1", "gain": "gains[0]"},
        {
            "before": "work = tg.scratch(np.memmap('work', 'f8', 'w+', shape=1))",
            "step": "work[0] = self.u; self.u[...] = work[0]",
        },
    ],
    ids=["filled again", "scratch"],
)
def test_a_mapped_array_that_has_lost_nothing_may_be_read(study, parts):
    study.write(**parts)
    assert study.stopped(1) == 75
    assert (study(), study.status) == (([2], [4, 8]), 0)


# ---- a signal between jobs ----

SIGNAL = "os.path.exists('limit') and os.kill(os.getpid(), signal.SIG{})"
MOMENTS = {
    "in the driver": {"after": SIGNAL.format("USR1")},
    "SIGUSR2": {"after": SIGNAL.format("USR2")},
    "as the next job starts": {"init": f"(self.rate, framework.task_id) == (2, 0) and {SIGNAL.format('USR1')}"},
}


@pytest.mark.parametrize("moment", MOMENTS)
def test_a_warning_between_two_jobs_stops_the_second_in_order(study, tmp_path, moment):
    study.write(**MOMENTS[moment], step="rate == 2 and os.path.exists('limit') and time.sleep(0.1)")
    (tmp_path / "limit").touch()
    assert (study(TASKGRAPH_RESUME="auto")[1], study.status) == ([4], 75) and "it received SIGUSR" in study.said
    (tmp_path / "limit").unlink()
    computed, results = study(TASKGRAPH_RESUME="auto")
    assert (results, study.status) == ([4, 8], 0) and 1 not in computed


def test_so_it_does_between_two_loops(study, tmp_path):
    study.path.write_text(f"""
import os, signal, time, taskgraph as tg
def simulate(comm, rate):
    u = 0
    for step in comm.steps(4):
        u += rate
        time.sleep(0.05)
    return u
for rate in (1, 2):
    print("result", tg.run(simulate, args=(rate,), name=f"r{{rate}}", checkpoint="saved"), flush=True)
    {SIGNAL.format("USR1")}
""")
    (tmp_path / "limit").touch()
    assert (study(), study.status) == (([], [4]), 75)
    (tmp_path / "limit").unlink()
    assert (study(), study.status) == (RETURNED, 0)


@pytest.mark.parametrize(("name", "status"), [("USR1", 0), ("TERM", -signal.SIGTERM)])
def test_after_the_last_job_a_warning_lets_the_program_finish_and_sigterm_ends_it(study, tmp_path, name, status):
    study.write(end=SIGNAL.format(name))
    (tmp_path / "limit").touch()
    assert (study(), study.status) == (COMPUTED, status)


# ---- advice ----


def test_a_stopped_job_that_never_resumes_does_not_recommend_its_own_command(study):
    study.write()
    assert study.stopped(1, TASKGRAPH_RESUME="never") == 75
    assert "run the same command without resume='never' to resume" in study.said
    assert (study(), study.status) == (([2], [4, 8]), 0)

"""A study of two jobs is submitted again after a change. It repeats only the jobs that the change affects."""

import os
import shutil
import subprocess

import h5py
import numpy as np
import pytest

import taskgraph as tg
from tests.helpers import scripts
from tests.helpers.installed import install

pytestmark = pytest.mark.slow

STUDY = """
import argparse, ctypes, functools, glob, os, shutil, signal, socket, subprocess, sys, time
from concurrent.futures import ThreadPoolExecutor
from configparser import ConfigParser
from pathlib import Path
import numpy as np
import taskgraph as tg

sys.path.append(os.path.abspath("site-packages"))
args = argparse.Namespace(rates=[int(word) for word in sys.argv[1:]] or [1, 2], gain=1)
os.makedirs("results", exist_ok=True)
{before}

class Cell(tg.Task):
    def __init__(self, rate):
        self.rate = rate

    def init(self, framework):
        self.u = framework.protect("u", np.zeros(()))
        {init}

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        ctx, rate = self.ctx, self.rate
        if ctx.task_id == 1:
            self.u += rate * {gain}
            {step}
            if ctx.epoch == 0:
                print("computes", rate, flush=True)
            if ctx.epoch == 2 and os.path.exists(f"stop{{rate}}"):
                os.kill(os.getpid(), signal.SIGUSR1)

    def exit(self):
        return int(self.u)

for rate in args.rates:
    job = tg.Job({name}, 2, epochs=4, checkpoint="saved", inputs=[rate, {inputs}] if {declares} else None)
    job.set_task_builder(lambda task_id: Cell(rate))
    if status := job.start():
        sys.exit(status)
    if job.is_main:
        print("result", job.results[1], flush=True)
        {after}
{end}
"""
PARTS = dict.fromkeys(["before", "init", "step", "inputs", "after", "end"], "") | {
    "gain": "args.gain",
    "name": "f'r{rate}'",
    "declares": True,
}
FRAMES = "ctx.on_commit(np.save, f'results/{rate}-{ctx.epoch}', self.u)"
LATEST = "ctx.on_commit(np.save, 'results/latest', self.u)"
VERSION = {"TASKGRAPH_CODE_VERSION": 1}
COMPUTED, RETURNED, WITH_GAIN_5 = ([1, 2], [4, 8]), ([], [4, 8]), ([1, 2], [20, 40])


class Study:
    """Runs the script. The outcome is the rates that it has begun to compute, and its results."""

    def __init__(self, forked, directory):
        self.forked, self.path = forked, directory / "study.py"

    def write(self, **parts):
        self.path.write_text(STUDY.format(**PARTS | parts))

    def __call__(self, *rates, **environ):
        return self.outcome(self.forked.run(self.path, *rates, **{"TASKGRAPH_RESUME": "idempotent"} | environ))

    def stopped(self, rate, **environ):
        (stop := self.path.with_name(f"stop{rate}")).touch()
        self(**environ)
        stop.unlink()
        return self.status

    def supervised(self, ranks=1, **options):
        return self.outcome(scripts.run(self.path, ranks=ranks, resume="idempotent", **options))

    def outcome(self, done):
        self.status, self.said = done.status, done.stderr
        print(self.said)
        lines = [line.split() for line in done.stdout.splitlines()]
        return tuple([int(number) for word, number in lines if word == kind] for kind in ("computes", "result"))


@pytest.fixture
def study(forked, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Study(forked, tmp_path)


# ---- inputs ----


def put_data(directory, gain):
    (directory / "gain.txt").write_text(str(gain))
    np.save(directory / "gain.npy", [gain])
    with h5py.File(directory / "gain.h5", "w") as file:
        file["gain"] = [gain]
    for number in range(gain):
        (directory / f"{number}.part").touch()


READERS = {
    "thread": {"gain": "ThreadPoolExecutor().submit(np.loadtxt, 'gain.txt').result()"},
    "cache": {"before": "load = functools.cache(lambda: np.loadtxt('gain.txt'))", "gain": "load()"},
    "mapping": {"before": "data = np.load('gain.npy', mmap_mode='r')", "gain": "data[0]"},
    "writable mapping": {"before": "data = np.load('gain.npy', mmap_mode='r+')", "gain": "data[0]"},
    # Unlike `np.load`, these open the file only once, for reading and writing.
    "raw writable mapping": {"before": "data = np.memmap('gain.npy', int, 'r+')", "gain": "data[-1]"},
    "file for update": {"gain": "int(open('gain.txt', 'r+').read())"},
    "optional file": {"gain": "(5 if ConfigParser().read('4.part') else 1)"},
    "listing": {"gain": "len(glob.glob('*.part'))"},
    "h5py": {"before": "import h5py", "gain": "h5py.File('gain.h5')['gain'][0]"},
    "netCDF4": {"before": "import netCDF4", "gain": "(lambda file: int(file['gain'][0]))(netCDF4.Dataset('gain.h5'))"},
    "subprocess": {"gain": "int(subprocess.check_output(['cat', 'gain.txt']))", "inputs": "Path('gain.txt')"},
}


@pytest.mark.parametrize("reader", READERS)
def test_the_data_of_the_tasks_counts_by_its_content_however_they_read_it(study, tmp_path, reader):
    study.write(**READERS[reader])
    put_data(tmp_path, 1)
    assert study(**VERSION) == COMPUTED
    for name in ("gain.txt", "gain.npy", "gain.h5", "unrelated"):
        (tmp_path / name).touch()
    assert study(**VERSION) == RETURNED
    put_data(tmp_path, 5)
    assert study(**VERSION) == WITH_GAIN_5


def test_a_file_that_was_read_only_before_a_stop_counts(study, tmp_path):
    study.write(gain="(4 * np.loadtxt('gain.txt') if ctx.epoch == 0 else 0)")
    put_data(tmp_path, 1)
    assert study.stopped(2) == 75
    assert study() == RETURNED
    put_data(tmp_path, 5)
    assert study() == WITH_GAIN_5


@pytest.mark.parametrize(
    "parts",
    [
        READERS["thread"],
        {"before": "args.gain = int(open('gain.txt').read())"},
    ],
)
@pytest.mark.parametrize(("resume", "computed", "second"), [("idempotent", [1, 2], 40), ("changed", [1], 16)])
def test_only_changed_mixes_old_and_new_data_and_its_result_is_kept(study, tmp_path, parts, resume, computed, second):
    study.write(**parts)
    put_data(tmp_path, 1)
    study.stopped(2)
    put_data(tmp_path, 5)
    assert study(TASKGRAPH_RESUME=resume) == (computed, [20, second])
    assert study() == ([], [20, second])


def test_a_small_attribute_from_an_unseen_source_makes_another_computation(study, tmp_path):
    study.write(init="self.gain = int(ctypes.CDLL(None).access(b'4.part', 0) == 0) * 4 + 1", gain="self.gain")
    put_data(tmp_path, 1)
    study.stopped(2)
    put_data(tmp_path, 5)
    assert study() == ([1, 2], [20, 40])
    assert "self.gain had another value" in study.said


def test_a_settings_file_that_the_driver_has_not_found_counts_once_it_is_there(study, tmp_path):
    study.write(name="'fit'", before="args.gain = 5 if ConfigParser().read('4' + '.part') else 1")
    assert [study.supervised(), study.supervised()] == [COMPUTED, ([], [])]
    assert "To compute it anyway, pass resume='auto'" in study.said
    put_data(tmp_path, 5)
    assert study.supervised() == WITH_GAIN_5


def test_a_longer_job_with_another_number_starts_afresh_although_its_inputs_are_the_same(study):
    study.write()
    study()
    study.write(before="args.gain = 5")
    study.path.write_text(study.path.read_text().replace("epochs=4", "epochs=8"))
    assert study() == ([1, 2], [40, 80])


def test_what_the_program_writes_is_no_input(study, tmp_path):
    (tmp_path / "summary").write_text("old")
    study.write(
        before="open('summary').read()", inputs="Path('summary')", end="Path('summary').write_text(str(time.time()))"
    )
    assert [study(), study(), study()] == [COMPUTED, RETURNED, RETURNED]


# ---- code ----


def test_a_rebuilt_kernel_counts(study):
    study.write(before="kernel = ctypes.CDLL('./kernel.so')", gain="kernel.gain()")
    for gain, outcome in [(1, COMPUTED), (1, RETURNED), (5, WITH_GAIN_5)]:
        source = f"int gain(void) {{ return {gain}; }}"
        subprocess.run(
            ["cc", "-shared", "-xc", "-", "-o", "kernel.so"], input=source, text=True, check=True, timeout=60
        )
        assert study(**VERSION) == outcome


POOL = """
import taskgraph as tg
def one(rate):
    print("computes", rate, flush=True)
    return 4 * rate * {gain}
def main(pool):
    for result in list(pool.map(one, [1, 2])):
        print("result", result, flush=True)
    raise RuntimeError
tg.pool(main, checkpoint="saved")
"""


@pytest.mark.parametrize("source", [STUDY, POOL], ids=["graph", "pool"])
def test_an_installed_program_is_no_library(study, tmp_path, source):
    study.path.write_text("import os, sys; sys.path.append(os.path.abspath('site-packages')); import mysim")
    for gain, outcome in [(1, COMPUTED), (1, RETURNED), (5, WITH_GAIN_5)]:
        install(tmp_path, "mysim", source.format(**PARTS | {"gain": gain}))
        assert study(**VERSION) == outcome


def test_the_unprotected_state_of_an_installed_program_is_found(study, tmp_path):
    study.path.write_text("import os, sys; sys.path.append(os.path.abspath('site-packages')); import mysim")
    install(
        tmp_path,
        "mysim",
        STUDY.format(**PARTS | {"before": "total = np.ones(1)", "gain": "total[0]", "step": "total[0] += 1"}),
    )
    study()
    assert "total" in study.said


@pytest.mark.parametrize(
    "parts",
    [
        {"before": "def gain(): return GAIN", "gain": "gain()"},
        {"before": "args.law = lambda: inner()\ndef inner(): return GAIN", "gain": "args.law()"},
        {"before": "class Law:\n def of(self): return GAIN\nargs.law = Law()", "gain": "args.law.of()"},
        {"before": "os.environ['G'] = 'GAIN'", "gain": "int(os.environ['G'])"},
    ],
)
def test_a_version_does_not_vouch_for_what_the_tasks_reach(study, parts):
    for gain, outcome in [("1", COMPUTED), ("5", WITH_GAIN_5)]:
        study.write(**{name: text.replace("GAIN", gain) for name, text in parts.items()})
        assert study(**VERSION) == outcome


FACTORS = "from scipy.sparse import eye, linalg; factors = linalg.splu(eye(1, format='csc') / GAIN)"


@pytest.mark.parametrize(
    "parts",
    [
        {"before": "from gainGAIN import gain", "gain": "gain()"},
        {"before": "gains = {GAIN: 0, 6 - GAIN: 0}", "gain": "next(iter(gains))"},
        {"before": "is_high = lambda x: x in {GAIN, 9}", "gain": "(5 if is_high(5) else 1)"},
        {"before": FACTORS, "gain": "round(factors.solve(np.ones(1))[0])", "declares": False},
    ],
    ids=["other module", "order of a dict", "set in a lambda", "unreadable object"],
)
def test_nor_for_what_the_driver_has_put_in_its_place(study, tmp_path, parts):
    for gain, outcome in [(1, COMPUTED), (1, RETURNED), (5, WITH_GAIN_5)]:
        (tmp_path / f"gain{gain}.py").write_text(f"def gain(): return {gain}")
        study.write(**{name: str(text).replace("GAIN", str(gain)) for name, text in parts.items()})
        assert study(**VERSION) == outcome


def test_an_unreadable_object_for_which_the_inputs_vouch_is_named(study):
    for gain in "15":
        study.write(before=FACTORS.replace("GAIN", gain), gain="round(factors.solve(np.ones(1))[0])")
        study(**VERSION)
    assert "keeps the finished jobs, although study.py has changed; factors cannot be compared" in study.said


def test_the_supervisor_starts_a_script_whose_module_comes_from_another_checkout(study, tmp_path):
    study.write(name="'fit'", before="import model", gain="model.gain()")
    for gain, outcome in [(1, COMPUTED), (5, WITH_GAIN_5)]:
        (checkout := tmp_path / f"checkout{gain}").mkdir()
        (checkout / "model.py").write_text(f"def gain(): return {gain}")
        path = os.pathsep.join([str(checkout), *filter(None, [os.getenv("PYTHONPATH")])])
        assert study.supervised(env={"PYTHONPATH": path}) == outcome


def test_with_a_version_a_study_can_grow_and_move(study, tmp_path, tmp_path_factory):
    install(tmp_path, "plots", "")
    study.write(before="import plots", step=FRAMES)
    assert study(**VERSION) == COMPUTED
    install(tmp_path, "plots", "NEW = 1")
    study.write(before="import plots\n\n", step=FRAMES + "  # a comment", after="plots.NEW")
    study.path = shutil.copytree(tmp_path, tmp_path_factory.mktemp("copy") / "study") / "study.py"
    assert study(1, 3, 2, **VERSION) == ([3], [4, 12, 8])
    assert study.said.count("study.py") == study.said.count("the library plots") == 1
    (study.path.parent / "results/2-0.npy").unlink()
    assert study(**VERSION) == ([2], [4, 8])
    assert study(TASKGRAPH_CODE_VERSION=2) == COMPUTED


def test_a_study_adopts_its_first_version_when_told_to(study):
    study.write()
    study.stopped(2)
    study.write(end="'an edit'")
    assert study(TASKGRAPH_RESUME="changed", **VERSION) == RETURNED
    study.write(end="'another edit'")
    assert study(**VERSION) == RETURNED
    assert study() == COMPUTED


def test_the_advice_after_a_failed_plot_finishes_the_whole_script(study):
    study.write(after="1 / 0")
    study()
    assert "TASKGRAPH_RESUME=require" in study.said
    study.write()
    assert study(TASKGRAPH_RESUME="require") == ([2], [4, 8])


@pytest.mark.parametrize("launch", ["__call__", "supervised"])
def test_so_does_the_advice_after_a_later_job_has_failed(study, launch):
    study.write(step="assert rate == 1")
    getattr(study, launch)()
    assert study.status == 1 and "after job 'r1' had finished" in study.said and "RESUME=require" in study.said
    study.write()
    assert study(TASKGRAPH_RESUME="require") == ([2], [4, 8])


@pytest.mark.parametrize(
    ("value", "outcome"),
    [
        ("time.time()", RETURNED),
        ("{'at': time.perf_counter()}", RETURNED),
        ("int(time.time()) + os.getpid()", COMPUTED),
    ],
)
def test_a_clock_in_a_task_makes_no_other_job(study, value, outcome):
    study.write(init=f"self.t0 = {value}")
    assert [study(), study()] == [COMPUTED, outcome]


def test_a_name_means_what_the_latest_run_has_meant_by_it(study):
    study.write(name="'fit'")
    for rates in [(1, 2), (3, 4), (1, 2), (5, 1)]:
        study(*rates)
        assert [tg.load_checkpoint("saved", job)[1]["u"] / 4 for job in ("fit", "fit.job2")] == list(rates)
    assert tg.load_checkpoint("saved/fit")[1]["u"] == 4


# ---- outputs ----

WRITERS = {
    "on_commit": {"step": FRAMES},
    "renamed": {"step": "np.save('draft', self.u); os.replace('draft.npy', f'results/{rate}')"},
    "shared log": {"step": "print(rate, file=open('results/log', 'a'))"},
    "shared HDF5": {
        "before": "import h5py",
        "step": "h5py.File('results/all', 'a')[f'{rate}-{ctx.epoch}'] = np.ones(999)",
    },
    "ctx.log": {"before": "os.environ['TASKGRAPH_LOG'] = 'results'", "step": "ctx.log(u=float(self.u))"},
    "matplotlib": {"before": "from matplotlib.image import imsave", "step": "imsave(f'results/{rate}.png', np.eye(2))"},
}


@pytest.mark.parametrize("writer", WRITERS)
def test_a_job_returns_only_while_its_files_are_there(study, tmp_path, writer):
    study.write(**WRITERS[writer])
    assert [study(), study()] == [COMPUTED, RETURNED]
    sizes = {path: path.stat().st_size for path in tmp_path.glob("results/*")}
    shutil.rmtree("results")
    assert study() == COMPUTED
    assert {path: path.stat().st_size for path in tmp_path.glob("results/*")} == sizes != {}


@pytest.mark.parametrize(("mode", "again"), [("'w+'", COMPUTED), ("'r+' if os.path.exists('all') else 'w+'", RETURNED)])
def test_an_array_that_the_driver_has_mapped_is_an_output_of_the_jobs_that_fill_it(study, mode, again):
    fill = "frames = np.memmap('all', 'f8', MODE, shape=3)\ndef fill(rate): frames[rate] = rate; frames.flush()"
    study.write(before=fill.replace("MODE", mode), step="ctx.on_commit(fill, rate)")
    assert [study(), study()] == [COMPUTED, again]
    assert np.fromfile("all").tolist() == [0, 1, 2]


@pytest.mark.parametrize("strict", [0, 1])
def test_an_unfinished_job_notices_that_the_driver_has_emptied_its_mapped_array(study, strict):
    fill = "frames = np.memmap('all', 'f8', 'w+', shape=4)\ndef fill(epoch): frames[epoch] = 1; frames.flush()"
    study.write(before=fill, step="ctx.on_commit(fill, ctx.epoch)")
    assert study.stopped(1) == 75
    study(1, TASKGRAPH_STRICT=strict)
    assert study.status == strict and "its output all has changed" in study.said.splitlines()[-1]


def test_a_note_on_a_file_does_not_release_the_programs_lock_on_it(study):
    locks = "import fcntl; held = open('results/log', 'a'); fcntl.lockf(held, fcntl.LOCK_EX); KEPT.append(held)"
    probe = "import fcntl; fcntl.lockf(open('results/log', 'a'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
    after = f"print('result', subprocess.run([sys.executable, '-c', {probe!r}]).returncode)"
    study.write(before="KEPT = tg.scratch([])", step=locks, after=after)
    assert study(1) == ([1], [4, 1])


def test_so_does_a_loop_even_after_it_has_returned_once(study, tmp_path):
    study.path.write_text("""
import h5py, taskgraph as tg
def simulate(comm, rate):
    u, log = 0, comm.open(f"log{rate}")
    for step in comm.steps(4):
        u += rate * int(h5py.File("gain.h5")["gain"][0])
        print(u, file=log)
        step or print("computes", rate)
    return u
for rate in (1, 2):
    print("result", tg.run(simulate, args=(rate,), name=f"r{rate}", checkpoint="saved", code_version=1))
""")
    put_data(tmp_path, 1)
    assert [study(), study()] == [COMPUTED, RETURNED]
    study.path.write_text("# an edit" + study.path.read_text())
    (tmp_path / "log2").unlink()
    assert study(7) == ([2], [4, 8])
    assert [(tmp_path / name).read_text().split() for name in ("log1", "log2")] == [list("1234"), list("2468")]
    put_data(tmp_path, 5)
    assert study() == WITH_GAIN_5


@pytest.mark.parametrize(
    ("parts", "outcome"),
    [
        ({"step": LATEST}, RETURNED),
        (WRITERS["ctx.log"] | {"before": "os.environ['TASKGRAPH_LOG'] = 'shared.csv'"}, RETURNED),
        ({"step": LATEST, "end": "np.load('results/latest.npy')"}, RETURNED),
        ({"step": LATEST, "after": "assert np.load('results/latest.npy') == 4 * rate"}, COMPUTED),
        ({"step": FRAMES, "end": "shutil.rmtree('results')"}, RETURNED),
        ({"step": FRAMES, "end": "assert len(os.listdir('results')) == 8; shutil.rmtree('results')"}, COMPUTED),
        ({"step": FRAMES, "before": "shutil.rmtree('results'); os.mkdir('results')"}, COMPUTED),
    ],
)
def test_a_file_that_the_program_discards_matters_only_if_it_has_used_it(study, parts, outcome):
    study.write(**parts)
    assert [study(), study(), study(), study.status] == [COMPUTED, outcome, outcome, 0]


def test_an_edit_that_needs_such_a_file_does_not_get_that_of_another_job(study):
    study.write(step=LATEST)
    study(**VERSION)
    study.write(step=LATEST, after="print('result', int(np.load('results/latest.npy')))")
    assert study(**VERSION) == ([], [4])
    assert study.status == 1 and "Run the same command again" in study.said
    assert study(**VERSION) == ([1, 2], [4, 4, 8, 8])


def test_each_batch_job_may_have_another_scratch_folder(study, tmp_path):
    init = "self.folder = Path(os.environ['SLURM_TMPDIR'])"
    study.write(init=init, gain="np.loadtxt(self.folder / 'gain.txt')", step="np.save(self.folder / f'{rate}', self.u)")
    for job, gain, outcome in [(7001, 1, COMPUTED), (7002, 1, RETURNED), (7003, 5, WITH_GAIN_5)]:
        (scratch := tmp_path / f"scratch{job}").mkdir()
        put_data(scratch, gain)
        assert study(SLURM_JOB_ID=job, SLURM_TMPDIR=scratch) == outcome


def test_a_job_that_goes_on_without_its_outputs_names_them(study):
    study.write(step=FRAMES)
    study.stopped(2)
    shutil.rmtree("results")
    assert study(TASKGRAPH_RESUME="require") == RETURNED
    assert "results/1-0.npy" in study.said and "results/2-0.npy" in study.said
    assert study() == COMPUTED


def test_a_job_whose_log_was_emptied_goes_on_only_by_choice_and_its_result_is_not_kept(study, tmp_path):
    study.write(step="print(rate, file=open(f'log{rate}', 'a'))")
    study.stopped(2)
    (tmp_path / "log2").write_text("")
    assert study() == ([], [4]) and study.status == 1 and "log2 is shorter than what the job had" in study.said
    assert study(TASKGRAPH_STRICT=0) == RETURNED and "its output log2 has changed" in study.said
    assert study() == ([2], [4, 8])


# ---- an interrupted script gets further ----

TREE = "from scipy.spatial import KDTree\npoints = args.gain + np.random.default_rng(0).random((200, 1))\n"
TREES = {
    "attribute": {"before": TREE, "init": "self.tree = KDTree(points)", "gain": "int(self.tree.query([0])[0])"},
    "global": {"before": TREE + "tree = KDTree(points)", "gain": "int(tree.query([0])[0])"},
}


def in_new_process(study, *words, **environ):
    """Run the study with other addresses than before, which the forks of one process would not have."""
    return study.outcome(scripts.run(study.path, *words, ranks=None, env=environ))


@pytest.mark.parametrize("place", TREES)
@pytest.mark.parametrize("declares", [False, True], ids=["interrupted", "with inputs"])
def test_the_padding_and_addresses_of_a_tree_do_not_count_but_its_points_do(study, tmp_path, place, declares):
    parts = TREES[place] | {"declares": declares}
    parts["before"] = (
        "args.gain = int(open('gain.txt').read())\n" + parts["before"] + "\ndel points" * (place == "global")
    )
    options = {"TASKGRAPH_CODE_VERSION": "1", "TASKGRAPH_RESUME": "idempotent" if declares else "auto"}
    study.write(**parts, end="" if declares else "os.kill(os.getpid(), signal.SIGKILL)")
    for gain, outcome in [(1, COMPUTED), (1, RETURNED), (5, WITH_GAIN_5)]:
        put_data(tmp_path, gain)
        assert in_new_process(study, **options) == outcome


@pytest.mark.parametrize("strict", [0, 1])
def test_a_job_computes_again_for_lost_files_only_once_and_the_last_line_names_them(study, tmp_path, strict):
    study.write(step="print(rate, file=open(f'log{rate}', 'a'))")
    study.stopped(2)
    (tmp_path / "log1").unlink()
    study.path.with_name("stop1").touch()
    assert (study()[0], study.status) == ([1], 75)
    study.path.with_name("stop1").unlink()
    (tmp_path / "log1").unlink()
    if strict:
        assert study() == ([], []) and study.status == 1 and "log1 is missing" in study.said
    else:
        assert study(TASKGRAPH_STRICT=0) == RETURNED
        assert "MISSING" in (last := study.said.splitlines()[-1]) and "log1" in last
        assert study() == ([1], [4, 8]) and "MISSING" not in study.said


@pytest.mark.parametrize(
    ("parts", "remedy"),
    [
        ({"step": FRAMES, "before": "shutil.rmtree('results'); os.mkdir('results')"}, "require"),
        ({"init": "self.noise = os.urandom(8)"}, None),
    ],
    ids=["driver removes outputs", "unseeded task"],
)
@pytest.mark.parametrize("resume", ["auto", "idempotent"])
def test_without_a_batch_system_a_script_that_only_repeats_itself_fails_too(study, parts, remedy, resume):
    study.write(**parts, after="os.path.exists('between') and os.kill(os.getpid(), signal.SIGKILL)")
    statuses, between = [], study.path.with_name("between")
    for _ in range(2):
        between.touch()
        study(TASKGRAPH_RESUME=resume, TASKGRAPH_STRICT=0)
        between.unlink()
        statuses.append(study.stopped(1, TASKGRAPH_RESUME=resume, TASKGRAPH_STRICT=0))
    assert statuses == [75, 1] and "has come no further" in study.said
    if remedy:
        assert f"TASKGRAPH_RESUME={remedy}" in study.said
        assert study(TASKGRAPH_RESUME=remedy) == ([2], [4, 8])


def test_a_requeued_shell_loop_without_idempotent_is_told_to_set_it(study):
    study.write()
    statuses = []
    for restart in (1, 3):
        study(1, SLURM_JOB_ID=7, SLURM_RESTART_COUNT=restart - 1, TASKGRAPH_RESUME="auto")
        study.path.with_name("stop1").touch()
        study(1, SLURM_JOB_ID=7, SLURM_RESTART_COUNT=restart, TASKGRAPH_RESUME="auto")
        study.path.with_name("stop1").unlink()
        statuses.append(study.status)
    assert statuses == [75, 1] and "TASKGRAPH_RESUME=idempotent" in study.said


def test_requeues_end_once_they_only_repeat_finished_jobs(study):
    study.write(step=FRAMES, before="shutil.rmtree('results'); os.mkdir('results')")
    job = {"SLURM_JOB_ID": 7, "TASKGRAPH_STRICT": 0}
    statuses = [study.stopped(2 - restart % 2, **job, SLURM_RESTART_COUNT=restart) for restart in range(2)]
    study(**job, SLURM_RESTART_COUNT=2)  # this finishes the second job, which is progress
    for restart in (3, 5):
        statuses.append(study.stopped(1, **job, SLURM_RESTART_COUNT=restart))
        said = study.said
        study(**job, SLURM_RESTART_COUNT=restart + 1)
    assert statuses == [75, 75, 75, 1]
    assert "must not be requeued" in said and "results/1-0.npy is missing" in said


# ---- taskgraph run ----


def test_the_supervisor_skips_a_script_only_while_the_files_of_all_ranks_and_jobs_are_there(study, tmp_path):
    study.write(name="'fit'", step=FRAMES)
    assert study.supervised(ranks=2) == COMPUTED
    assert study.supervised(ranks=2) == ([], []) and "does not run again" in study.said
    (tmp_path / "results/2-1.npy").unlink()
    assert study.supervised(ranks=2) == ([2], [4, 8])


@pytest.mark.soak
def test_the_supervisor_starts_a_script_whose_driver_has_something_to_do(study, tmp_path):
    parts = {"name": "'fit'", "before": "args.gain = int(open('gain' + '.txt').read())", "end": "np.save('sum', 1)"}
    study.write(**parts)
    put_data(tmp_path, 1)
    assert study.supervised(code_version="1") == COMPUTED
    (tmp_path / "sum.npy").unlink()
    assert study.supervised(code_version="1") == RETURNED
    study.write(**parts, after="'an edit'")
    assert study.supervised(code_version="1") == RETURNED
    put_data(tmp_path, 5)
    assert study.supervised(code_version="1") == WITH_GAIN_5
    assert study.supervised(code_version="2") == WITH_GAIN_5
    assert study.supervised(code_version="2") == ([], [])


# ---- libraries that `make adapters-test` installs ----


def test_the_files_of_pyarrow_count(study):
    arrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    copy = "pq.write_table(pq.read_table('gain'), f'results/{rate}')"
    study.write(before="import pyarrow.parquet as pq", gain="pq.read_table('gain')[0][0].as_py()", step=copy)
    for gain, outcome in [(1, COMPUTED), (1, RETURNED), (5, WITH_GAIN_5)]:
        parquet.write_table(arrow.table({"gain": [gain]}), "gain")
        assert study() == outcome
    shutil.rmtree("results")
    assert study() == WITH_GAIN_5


def test_a_lazy_array_of_xarray_counts_by_its_file(study, tmp_path):
    pytest.importorskip("xarray")
    study.write(
        before="import xarray", init="self.data = xarray.open_dataset('gain.h5').gain", gain="int(self.data[0])"
    )
    put_data(tmp_path, 1)
    assert [study(), study()] == [COMPUTED, RETURNED]
    put_data(tmp_path, 5)
    assert study() == WITH_GAIN_5
    assert "self.data" not in study.said

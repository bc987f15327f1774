"""What a resume of `tg.steps` could get wrong in silence: the items of the loop, another case, data without a seed."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

import taskgraph as tg
from tests.helpers.scripts import run, stopped_and_resumed, write

ADAPTIVE = """
    class Solver:
        u, dt = 0.0, 1.0
        def times(self, end):
            t = 0.0
            OPEN
            while t < end:
                say("makes", t)
                yield t
                t += self.dt
        def __iter__(self):
            yield from self.times(40)
    solver, count = Solver(), 0
    for t in tg.steps(ITEMS):
        stop_at(2, count)
        solver.dt, count = 2 * solver.dt, count + 1
    say(count, t)
"""


def adaptive(folder, items, before="pass"):
    return write(folder, ADAPTIVE.replace("ITEMS", items).replace("OPEN", before))


@pytest.mark.soak
@pytest.mark.parametrize(
    ("items", "last"), [("solver.times(40)", "30.0"), ("enumerate(solver.times(40))", "(4, 30.0)"), ("solver", "30.0")]
)
def test_a_generator_goes_on_where_it_was(tmp_path, items, last):
    _, second = stopped_and_resumed(adaptive(tmp_path, items), strict=1)
    assert second.stdout == f"makes 14.0\nmakes 30.0\n5 {last}\n", second


def test_one_that_cannot_be_saved_is_drawn_again_and_other_items_are_noticed(tmp_path):
    _, second = stopped_and_resumed(
        adaptive(tmp_path, "solver.times(40)", "import select; held = select.poll()"), strict=0
    )
    assert "their generator was run again for the first 3" in second.stderr
    assert "item 3 differs from the first run's" in second.stderr
    assert second.stderr.endswith("the result may be wrong\n")


@pytest.mark.soak
def test_an_edited_generator_is_drawn_again(tmp_path):
    source = """
        def squares(end):
            yield from (n * n for n in range(end))
        total = 0
        for n in tg.steps(squares(6)):
            stop_at(4, n)
            total += n
        say(total)
    """
    _, second = stopped_and_resumed(write(tmp_path, source), ("squares(6)", "squares(8)"), strict=1)
    assert second.stdout == "140\n"


@pytest.mark.soak_except(1)
@pytest.mark.parametrize("state", ["{'at': self.at}", "{}", "1 / 0"], ids=["whole", "incomplete", "raises"])
def test_a_state_dict_need_not_have_the_position(tmp_path, state):
    source = f"""
        class Loader:
            first = at = 0
            def __iter__(self):
                for n in range(self.first, 6):
                    self.at = n + 1
                    yield n
            def state_dict(self):
                return {state}
            def load_state_dict(self, state):
                self.first = state.get("at", 0)
        seen = []
        for n in tg.steps(Loader()):
            stop_at(3, n)
            seen.append(n)
        say(seen)
    """
    assert stopped_and_resumed(write(tmp_path, source), strict=1)[1].stdout == "[0, 1, 2, 3, 4, 5]\n"


SWEEP = """
    rate, steps, total = float(os.environ["RATE"]), int(os.getenv("COUNT", 6)), 0.0
    for step in tg.steps(steps):
        stop_at(2, step)
        total += rate
    say(total)
"""


@pytest.mark.soak
def test_another_case_of_a_sweep_is_refused_and_more_steps_are_not(tmp_path):
    script = write(tmp_path, SWEEP)
    _, other = stopped_and_resumed(script, env={"RATE": "1.00000"}, then={"RATE": "2"}, status=1)
    assert re.search("the environment variable RATE differs.* rate begins as 2.0, not 1.0", other.stderr), other
    assert not any(b"1.00000" in path.read_bytes() for path in tmp_path.glob("saved/*/*/*"))
    assert run(script, ranks=None, checkpoint="saved", env={"RATE": "1", "COUNT": "8"}).stdout == "8.0\n"


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("draw", ["np.random.default_rng().permutation(50)", "np.random.permutation(50)"])
def test_a_split_without_a_seed_is_not_drawn_anew_by_an_edit(tmp_path, draw):
    source = f"""
        order, rate, total = {draw}, 1, 0
        for step in tg.steps(4):
            stop_at(1, step)
            total += rate
            say(order[:9])
        say(total)
    """
    script = write(tmp_path, source)
    first, second = stopped_and_resumed(
        script, ("say(total)", "say(-total)"), then={"TASKGRAPH_RESUME": "require"}, status=1
    )
    assert "is of another computation: order had another value" in second.stderr
    kept = run(script, ranks=None, checkpoint="saved", resume="keep")
    assert kept.stdout == first.stdout + "-4\n", kept


@pytest.mark.soak
def test_a_library_that_was_upgraded_is_named(tmp_path):
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages" / "smooth.py").write_text("import os\n__version__ = os.environ['INSTALLED']\n")
    script = write(tmp_path, "import smooth\nfor step in tg.steps(4):\n    stop_at(1, step)\n")
    _, second = stopped_and_resumed(
        script, env={"PYTHONPATH": "site-packages", "INSTALLED": "1"}, then={"INSTALLED": "2"}
    )
    assert "libraries have changed since the checkpoint: smooth is 2 and was 1" in second.stderr


@pytest.mark.soak
def test_a_module_that_python_runs_keeps_the_variables_of_its_installed_package(tmp_path):
    package = tmp_path / "site-packages" / "sim"
    package.mkdir(parents=True)
    (package / "__init__.py").write_text("calls = 0\ndef tick():\n    global calls\n    calls += 1\n    return calls\n")
    write(package, "import sim\nfor step in tg.steps(5):\n    stop_at(2, step)\n    last = sim.tick()\nsay(last)\n")
    options = {"ranks": None, "checkpoint": "saved", "cwd": tmp_path}
    assert run("-m", "sim.script", env={"PYTHONPATH": str(package.parent), "JOB_STOPS": ""}, **options).status == 75
    assert run("-m", "sim.script", env={"PYTHONPATH": str(package.parent)}, **options).stdout == "5\n"


def test_odd_arrays_a_bar_at_module_level_and_a_break(tmp_path):
    source = """
        from tqdm import tqdm
        class Field(np.ndarray):
            base = property(lambda self: self)
        u, store = np.zeros(2).view(Field), {"dtype": np.dtype("f8").newbyteorder("<"), "rows": []}
        for step in tqdm(tg.steps(), disable=True):
            stop_at(2, step)
            u += 1
            if step == 4:
                break
        say(u.sum(), store)
    """
    assert stopped_and_resumed(write(tmp_path, source))[1].stdout.startswith("10.0")
    assert tg.load_checkpoint(tmp_path / "saved")[0]["u"].tolist() == [5, 5]


def command(folder, *words):
    line = [sys.executable, "-m", "taskgraph", *words]
    return subprocess.run(line, cwd=folder, capture_output=True, text=True, timeout=140)


@pytest.mark.soak
@pytest.mark.parametrize("ranks", [None, 2])
def test_checkpoints_of_every_so_many_steps_outlast_errors_and_one_can_go_back_to_any(tmp_path, ranks):
    source = """
        total = 0
        for step in tg.steps(100, checkpoint_every=10, keep_checkpoints=4):
            total += np.nan if step == 45 and "MENDED" not in os.environ else 1
            time.sleep(0.02 * (comm.size - 1))
            if step == 85 and np.isnan(total):
                raise FloatingPointError
        say(total)
    """
    script, options = write(tmp_path, source), {"ranks": ranks, "checkpoint": "saved"}
    for _ in range(2):
        assert run(script, **options).status == 1
    listed = command(tmp_path, "checkpoint", "list", "saved").stdout
    *early, before, last = map(int, re.findall(r"complete, step (\d+)", listed))
    assert (len(early), before, last, min(early) <= 40) == (2, 70, 80, True), listed
    assert "after an error, step 85" in listed
    assert command(tmp_path, "checkpoint", "rewind", "saved", "45").returncode == 0
    done = run(script, env={"MENDED": ""}, **options)
    assert done.stdout == "100\n", done
    assert f"goes on at step {max(one for one in early if one <= 45)}" in done.stderr


HIDDEN = """
    import ctypes
    libc = ctypes.CDLL(None)
    open("log", "w").close()
    for step in tg.steps(30):
        began = time.time()
        comm.Barrier()
        USE
"""


@pytest.mark.soak
@pytest.mark.parametrize(
    ("flags", "use", "found"),
    [
        ((), "print('  ', step, time.time() - began, libc.rand())", "rank 0 prints '10 "),
        ((), "print(step, libc.rand(), file=open(f'frame{step}', 'w'))", "frame10: "),
        (("-n", "2"), "print(step, time.time() - began, os.getpid(), file=sys.stderr)", None),
        (("-n", "2"), "comm.rank and print(libc.rand())", "rank 1 prints"),
        ((), "np.save(f'frame{step}', libc.rand())", "frame10.npy: "),
    ],
)
def test_check_judges_what_the_steps_print_and_write(tmp_path, flags, use, found):
    done = command(tmp_path, "check", *flags, write(tmp_path, HIDDEN.replace("USE", use)).name)
    assert (done.returncode, found or "OK") == (bool(found), found if found and found in done.stdout else "OK"), done

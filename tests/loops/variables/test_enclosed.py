"""With `tg.steps` no state that a variable leads to goes unsaved in silence."""

from __future__ import annotations

import re

import pytest

from tests.helpers.scripts import files_in, run, stopped_and_resumed, survives, write

LIBRARY = """
import select, sys, types, zlib

class Momentum:
    def __init__(self):
        self.velocity, self.lock = 0, select.poll()

def trainer(weights, optimizer):
    calls = 0
    def step():
        nonlocal calls
        calls += 1
        optimizer.velocity = 0.5 * optimizer.velocity + calls
        weights[:] -= optimizer.velocity
    return step

def packer():
    stream = zlib.compressobj()
    return lambda data: stream.compress(data)

def planner():
    plans = []
    return lambda: plans.append(select.poll())

class Model:
    def __init__(self):
        self.weights, self.buffer = 0, []

    def fit(self):
        self.buffer = [select.poll()]
        self.weights += self.rate()

class Lazy(types.ModuleType):
    def __reduce__(self):
        return Lazy, (self.__name__,)

sys.modules["lazy"] = Lazy("lazy")
sys.modules["lazy"].version = 7
"""
ENV = {"PYTHONPATH": "site-packages"}


def with_library(folder, source):
    (folder / "site-packages").mkdir()
    (folder / "site-packages" / "learn.py").write_text(LIBRARY)
    return write(folder, source)


def test_the_closure_of_a_library_is_state_and_its_handles_stay(tmp_path):
    source = """
        import learn
        weights = np.zeros(1)
        train, step = learn.trainer(weights, learn.Momentum()), learn.trainer(weights, learn.Momentum())
        for number in tg.steps(4):
            stop_at(1, number)
            train(), step()  # the second variable has the name of its function
        say(weights / 2)
    """
    _, second = stopped_and_resumed(with_library(tmp_path, source), env=ENV, strict=1)
    assert second.stdout == f"[{-(1 + 2.5 + 4.25 + 6.125)}]\n", second


@pytest.mark.soak
def test_what_a_program_adds_to_a_registered_object_is_state_and_what_its_library_has_is_not(tmp_path):
    source = """
        import learn
        tg.register(learn.Model, save=lambda one: one.weights, restore=lambda one, w: setattr(one, "weights", w))
        class Annealed(learn.Model):
            def __init__(self):
                super().__init__()
                self.rates, self.buffer = [64], []
            def rate(self):
                self.rates.append(self.rates[-1] // 2)
                return self.rates[-1]
        model = Annealed()
        for step in tg.steps(5):
            stop_at(2, step)
            model.fit()
            if step == 1:
                model.best = model.weights
        say(model.weights, model.best)
    """
    _, second = stopped_and_resumed(with_library(tmp_path, source), env=ENV, strict=1)
    assert second.stdout == "62 48\n", second


@pytest.mark.parametrize(
    ("maker", "call", "said"),
    [
        ("packer", "work(b'data')", "work closure stream is an object of class zlib.Compress that the steps change"),
        ("planner", "work()", "work closure plans is not saved. work closure plans[0] is an object of class select"),
    ],
)
def test_a_closure_that_cannot_be_saved_is_named_once_steps_change_it(tmp_path, maker, call, said):
    source = f"""
        import learn
        work = learn.{maker}()
        for step in tg.steps(6):
            print("step", step, file=sys.stderr)
            if step == 3:
                {call}
    """
    done = run(with_library(tmp_path, source), ranks=None, env=ENV, strict=0)
    assert done.status == 0, done
    assert f"step 3\ntaskgraph: NOT PROTECTED: {said}" in done.stderr


def test_data_that_an_adapter_leaves_out_is_named_before_any_failure_if_steps_change_it(tmp_path):
    source = """
        class Data:
            def __init__(self):
                self.rows, self.cache, self.shared, self.count = [1.0], {}, [], 0
        class Trainer:
            def train(self, data):
                with self.steps(3, data=tg.adapters.Unsaved([data], but=(int,))) as marker:
                    for step in marker:
                        data.cache[step], data.count = step, step
                        data.shared.append(step)
                        data.rows[0] += step == 1
        tg.register(Trainer, protect=lambda trainer, steps: setattr(Trainer, "steps", staticmethod(tg.scratch(steps))))
        def prepare():
            trainer, data = tg.protect(Trainer()), Data()
            trainer.shared = data.shared
            return trainer, tg.scratch(data)
        Trainer.train(*prepare())
    """
    said = run(write(tmp_path, source), ranks=None, strict=0).stderr
    assert {line.split()[3] for line in said.splitlines()} == {"Data.rows"}, said


@pytest.mark.soak
def test_a_module_with_a_pickle_of_its_own_is_imported_and_not_copied(tmp_path):
    source = """
        import learn
        def main():
            import lazy
            for step in tg.steps(4):
                stop_at(1, step)
            say(lazy.version, lazy is sys.modules["lazy"])
        main()
    """
    assert stopped_and_resumed(with_library(tmp_path, source), env=ENV)[1].stdout == "7 True\n"


OPENED_BY_A_STEP = """
    import csv
    class Logs:
        text = None
        def write(self, step):
            if self.text is None:
                self.text = open(f"{comm.rank}.txt", "w", encoding="utf-16", newline="\\r\\n")
                self.rows = csv.writer(open(f"{comm.rank}.csv", "a", newline=""), delimiter=";")
                self.raw = open(f"{comm.rank}.bin", "wb")
            print("step", step, file=self.text)
            self.rows.writerow([step, step])
            self.raw.write(bytes([step]))
    logs = Logs()
    for step in tg.steps(5):
        logs.write(step)
        logs.raw.flush()
        stop_at(2, step)
        step == 3 and die_once("first")
    logs.write(50)
    for step in tg.steps(4):
        logs.write(100 + step)
        step == 2 and die_once("second")
    say(logs.text.name, logs.raw.tell())
"""


@pytest.mark.soak
def test_files_that_the_first_step_opens_go_on_after_kills_in_this_loop_and_the_next(tmp_path):
    done = survives(tmp_path, OPENED_BY_A_STEP, "step 3", "step 2", strict=1)
    assert not re.search(r"\bopen\b|Traceback", done.stderr), done


@pytest.mark.soak
def test_they_go_on_after_a_stop_too(tmp_path):
    run(write(tmp_path / "plain", OPENED_BY_A_STEP), ranks=None, env={"PLAIN": ""})
    stopped_and_resumed(write(tmp_path / "stopped", OPENED_BY_A_STEP), strict=1)
    assert files_in(tmp_path / "stopped") == files_in(tmp_path / "plain")


@pytest.mark.soak
def test_a_file_that_an_outer_step_holds_open_goes_on_in_the_inner_loop(tmp_path):
    source = """
        for epoch in tg.steps(3):
            with open(f"{comm.rank}-{epoch}.log", "w") as log:
                print("epoch", epoch, file=log)
                for batch in tg.steps(4):
                    print(batch, file=log)
                    (epoch, batch) == (1, 2) and die_once()
        say("done")
    """
    survives(tmp_path, source, "epoch 1, batch 2", strict=1)

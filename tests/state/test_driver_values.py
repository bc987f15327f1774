"""A restored job computes with its checkpoint's values, and leaves the driver what no epoch has changed."""

from __future__ import annotations

import ast
import textwrap

import pytest

from taskgraph.graph.objects import ObjectState
from taskgraph.state.driver_values import DriverValues, reached_from

HEAD = """
import dataclasses, os, signal, sys, time, types
import numpy as np
import taskgraph as tg

@dataclasses.dataclass(frozen=True)
class Config:
    factor: float

def stop_at(step):
    if step == int(os.environ["STOP_AT"]):
        os.kill(os.getpid(), signal.SIGUSR1)
        time.sleep(0.01)

NUMBER = float(os.environ["NUMBER"])
"""

GRAPH = """
shared, calls = {make}, [[] for task in range(2)]

class Fit(tg.Task):
    def init(self, framework):
        self.at_start = read(shared)
        held = {{"part": {part}, "total": 0.0, "calls": calls[framework.task_id]}}
        self.held = framework.protect("held", held)

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        self.held["total"] += read(self.held["part"])
        self.held["calls"].append(self.ctx.epoch)
        if self.ctx.task_id == 0:
            stop_at(self.ctx.epoch)

    def exit(self):
        return self.held["total"], self.at_start, self.held["part"]

def read(value):
    return float({read})

results = []
for name in "first", "second":
    job = tg.Job(name, num_tasks=2, epochs=10, checkpoint="saved")
    job.set_task_builder(lambda task_id: Fit())
    if status := job.start():
        sys.exit(status)
    results.append([(total, at_start, read(part)) for total, at_start, part in job.results])
print((results, read(shared), calls))
"""

FORMS = {
    "frozen": ("Config(NUMBER)", "shared", "value.factor"),
    "nested": ("{'model': types.SimpleNamespace(sizes=[(NUMBER, 'a')])}", "shared", "value['model'].sizes[0][0]"),
    "view": ("np.full(400_000, NUMBER)", "shared[framework.task_id :: 2]", "value.mean()"),
    "set": ("{NUMBER}", "shared", "min(value)"),
}


def stopped_and_resumed(forked, folder, source, *numbers):
    """Run a script with each number. All runs but the last are stopped, each two steps later."""
    (script := folder / "study.py").write_text(HEAD + textwrap.dedent(source))
    for at, number in enumerate(numbers[:-1]):
        stopped = forked.run(str(script), NUMBER=number, STOP_AT=2 + 2 * at)
        assert stopped.status == 75, stopped
    done = forked.run(str(script), NUMBER=numbers[-1], STOP_AT=-1)
    assert done.status == 0, done
    assert "cannot tell" not in done.stderr
    return ast.literal_eval(done.stdout)


@pytest.mark.parametrize("numbers", [pytest.param((1, 2), marks=pytest.mark.soak), (1, 3, 2)])
@pytest.mark.parametrize("form", FORMS)
def test_later_graphs_and_all_builders_get_the_values_of_this_run(forked, tmp_path, form, numbers):
    source = GRAPH.format(**dict(zip(("make", "part", "read"), FORMS[form], strict=True)))
    (first, second), of_driver, calls = stopped_and_resumed(forked, tmp_path, source, *numbers)
    assert first == [(10, 2, 1)] * 2
    assert (second, of_driver) == ([(20, 2, 2)] * 2, 2)
    assert calls == [[*range(10)] * 2] * 2, "what epochs have changed is restored in place"


@pytest.mark.soak
def test_a_rank_that_resumes_and_then_takes_tasks_over_keeps_its_values(forked, mpirun, tmp_path):
    source = GRAPH.format(make="Config(NUMBER)", part="shared", read="value.factor")
    (script := tmp_path / "study.py").write_text(HEAD + source.replace("epochs=10,", "epochs=10, backups=1,"))
    assert forked.run(str(script), NUMBER=1, STOP_AT=2).status == 75
    env = {"NUMBER": "2", "STOP_AT": "-1", "TASKGRAPH_FAULTS": "kill rank=1 epoch=7"}
    done = mpirun.run(script, ranks=2, env=env, cwd=tmp_path, ulfm=True, timeout_s=120)
    assert "fault injected" in done.stderr, done
    assert ast.literal_eval(done.stdout)[:2] == ([[(10, 2, 1)] * 2, [(20, 2, 2)] * 2], 2), done


def test_a_constant_without_a_seed_stays_that_of_the_checkpoint_within_its_job(forked, tmp_path):
    source = GRAPH.format(make="np.random.default_rng().integers(1, 2**40, 1)", part="shared", read="value[0]")
    (first, second), of_driver, _ = stopped_and_resumed(forked, tmp_path, source, 0, 0)
    assert all(total == 10 * constant and constant != of_driver for total, _, constant in first)
    assert second == [(10 * of_driver, of_driver, of_driver)] * 2


def test_an_object_that_only_the_resumed_epochs_change_keeps_their_change(forked, tmp_path):
    source = GRAPH.format(make="[NUMBER]", part="shared", read="value[0]").replace('"first", "second"', '["first"]')
    source = source.replace("stop_at(self.ctx.epoch)", "stop_at(self.ctx.epoch); shared[0] += self.ctx.epoch == 8")
    source = source.replace("num_tasks=2", "num_tasks=1")
    assert stopped_and_resumed(forked, tmp_path, source, 1, 5)[1] == 2


def test_replicated_state_leaves_the_drivers_values_too(forked, tmp_path):
    source = GRAPH.format(make="Config(NUMBER)", part="framework.replicated('r', lambda: [shared])", read="FACTOR")
    source = source.replace("FACTOR", "(value[0] if isinstance(value, list) else value).factor")
    (first, second), of_driver, _ = stopped_and_resumed(forked, tmp_path, source, 1, 2)
    assert (first, second, of_driver) == ([(10, 2, 1)] * 2, [(20, 2, 2)] * 2, 2)


@pytest.mark.parametrize("config", ["types.SimpleNamespace(epochs=int(NUMBER))", "Options(epochs=int(NUMBER))"])
def test_an_extended_job_whose_models_refer_to_the_number_of_epochs_is_found_again(forked, tmp_path, config):
    source = f"""
    class Options(dict):
        epochs = property(lambda self: self['epochs'])

    class Fit(tg.Task):
        def init(self, framework):
            self.model = framework.protect("model", types.SimpleNamespace(config=config, w=1.0))

        def set_epoch(self, ctx, epoch):
            ctx.compose(lambda ins, outs: print("epoch"))

    config = {config}
    job = tg.Job("fit", 3, epochs=config.epochs, checkpoint="saved", inputs=1, code_version=1, resume="idempotent")
    job.set_task_builder(lambda task_id: Fit())
    sys.exit(job.start())
    """
    (script := tmp_path / "study.py").write_text(HEAD + textwrap.dedent(source))
    runs = [forked.run(str(script), NUMBER=epochs) for epochs in (20, 30, 30)]
    assert [(run.status, run.stdout.count("epoch")) for run in runs] == [(0, 60), (0, 30), (0, 0)], runs
    assert "its epochs change" not in runs[-1].stderr


LOOP = """
shared, calls = {make}, []

def read(value):
    return float({read})

def fit(comm):
    held = {{"part": shared, "calls": calls}}
    total = 0.0
    for _ in comm.steps(2):
        total += 0 * read(held["part"])
    for step in comm.steps(10):
        total += read(held["part"])
        held["calls"].append(step)
        if comm.rank == 0:
            stop_at(step)
        comm.barrier()
    return total

totals = [tg.run(fit, tasks=2, name=name, checkpoint="saved") for name in ("first", "second")]
print((totals, read(shared), calls))
"""


@pytest.mark.parametrize("numbers", [pytest.param((1, 2), marks=pytest.mark.soak), (1, 3, 2)])
@pytest.mark.parametrize("form", ["frozen", "nested", "view"])
def test_later_loops_get_the_values_of_this_run(forked, tmp_path, form, numbers):
    make, _, read = FORMS[form]
    source = LOOP.format(make=make.replace("400_000", "100"), read=read)
    assert stopped_and_resumed(forked, tmp_path, source, *numbers) == ([10, 20], 2, [*range(10)] * 2)


def test_a_trainer_leaves_the_drivers_values_and_returns_the_model_of_its_checkpoint(forked, tmp_path):
    pytest.importorskip("torch")
    source = """
    import torch

    class Net(torch.nn.Linear):
        def __init__(self, config, table):
            super().__init__(1, 1)
            self.config, self.table, self.own = config, table, np.array([NUMBER])
            self.bias.requires_grad_(False).fill_(NUMBER)

    def main():
        config, table, seen = Config(NUMBER), np.full(3, NUMBER), []
        model = Net(config, table)

        def after_step(trainer):
            seen.append(float(model.table[0]))
            stop_at(trainer.step)

        trainer = tg.Trainer(
            model, torch.optim.SGD([model.weight], lr=0.1), torch.utils.data.TensorDataset(torch.ones(4, 1)),
            lambda model, batch: model(batch[0]).square().mean(), batch_size=2, tasks=1, steps=10,
            after_step=after_step, name="net", checkpoint="saved", progress="off", resume="changed",
        )
        if status := trainer.start():
            sys.exit(status)
        print((seen[-1], config.factor, float(table[0]), float(model.bias), float(model.own[0])))

    main()
    """
    assert stopped_and_resumed(forked, tmp_path, source, 1, 2) == (1, 2, 2, 1, 1)


@pytest.mark.parametrize("is_of_driver", [True, False])
def test_an_object_without_an_origin_is_named_only_if_the_driver_really_refers_to_it(caplog, is_of_driver):
    parts = ObjectState(0, None, {"settings": {"rate": 1}}).to_parts(frozenset(), is_readable=False).parts
    variables = [settings := {"rate": 2}]
    driver = DriverValues(lambda: reached_from(variables))
    if not is_of_driver:  # to the first search, this looks like a new object with the id of one that has died
        variables.clear()
    ObjectState(0, None, {"settings": settings}, driver=driver).from_parts(parts)
    assert settings == {"rate": 1}
    assert ("cannot tell" in caplog.text) == is_of_driver

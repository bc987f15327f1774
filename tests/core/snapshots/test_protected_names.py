"""What `protect` returned is what the task has at every boundary, or the job ends with what to write instead."""

from __future__ import annotations

import pickle
import random
from collections.abc import Callable
from functools import partial
from types import ModuleType

import numpy as np
import pytest

import taskgraph as tg
from taskgraph.errors import UsageError
from tests.helpers.jobs import run as run_job

EPOCHS = 4


class Stateful(tg.Task):
    """Protects what `begin` says, and does `step` in each epoch."""

    def __init__(self, begin: Callable, step: Callable, end: Callable = lambda self: None) -> None:
        self.begin, self.step, self.end = begin, step, end

    def init(self, framework):
        self.begin(self, framework)

    def set_epoch(self, ctx, epoch):
        self.epoch = epoch
        ctx.compose(lambda ins, outs: self.step(self))

    def exit(self):
        self.end(self)


def run(begin: Callable, step: Callable, end: Callable = lambda self: None, epochs: int = EPOCHS) -> Stateful:
    task = Stateful(begin, step, end)
    assert run_job(task, epochs=epochs) == 0
    return task


def one(self, framework):
    self.w = framework.protect("w", np.zeros(3))


def two(self, framework):
    self.u = framework.protect("u", np.zeros(3))
    self.new = framework.protect("new", np.ones(3))


class Model:
    """Somebody else's class, which binds its attribute anew."""

    def __init__(self, w):
        self.w = w

    def fit(self):
        self.w = self.w + 1


class Slotted:
    __slots__ = ("w",)


def slotted(self, framework):
    self.model = Slotted()
    self.model.w = framework.protect("w", np.zeros(3))


def closed_over(self, framework):
    w = framework.protect("w", np.zeros(3))

    def add():
        nonlocal w
        w = w + 1

    self.add = add


def shared(self, framework):
    one(self, framework)
    self.best = self.parameters = [self.w]
    self.inner = self.w[1:]


def set_to(path: str, value: Callable) -> Callable:
    """Return a step that sets `self.PATH` to a function of what it was."""

    def step(self):
        names = {"self": self, "value": value}
        exec(f"self.{path} = value(self.{path})", names)

    return step


def swap(self):
    self.u, self.new = self.new, self.u


WRONG = {
    "a new array": (one, set_to("w", lambda w: w + 1), r"self\.w of task 0 .* self\.w\[:\] = "),
    "a copy": (one, set_to("w", np.copy), r"self\.w of task 0 .* self\.w\[:\] = "),
    "one that has grown": (
        one,
        set_to("w", lambda w: np.append(w, 1)),
        r"self\.w of task 0 .*that grows, protect a list with copy=False, or use save= and",
    ),
    "a number": (
        lambda self, framework: setattr(self, "n", framework.protect("n", 0)),
        set_to("n", lambda n: n + 1),
        r"self\.n of task 0 .* self\.n\[\.\.\.\] = ",
    ),
    "two that trade places": (two, swap, r"self\.u of task 0 .* is 'new'.*\(self\.u, self\.new\)\[epoch % 2\]"),
    "deleted": (one, lambda self: delattr(self, "w"), r"self\.w of task 0 .* gone"),
    "another name is left": (shared, set_to("w", lambda w: w + 1), r"self\.w of task 0 .* self\.w\[:\] = "),
    "an element": (
        lambda self, framework: setattr(self, "ws", [framework.protect("w", np.zeros(3))]),
        set_to("ws[0]", lambda w: w + 1),
        r"self\.ws\[0\] of task 0 .* self\.ws\[0\]\[:\] = ",
    ),
    "a value of a dict": (
        lambda self, framework: setattr(self, "ws", {"a": framework.protect("w", np.zeros(3))}),
        set_to("ws['a']", lambda w: w + 1),
        r"self\.ws\['a'\] of task 0 .* self\.ws\['a'\]\[:\] = ",
    ),
    "what has it": (
        lambda self, framework: setattr(self, "model", Model(framework.protect("w", np.zeros(3)))),
        set_to("model", lambda model: Model(model.w + 1)),
        r"self\.model\.w of task 0 ",
    ),
    "an object of another class": (
        lambda self, framework: setattr(self, "model", Model(framework.protect("w", np.zeros(3)))),
        lambda self: self.model.fit(),
        r"self\.model\.w of task 0 .* protect the library's object with save= and load=",
    ),
    "a slot": (slotted, set_to("model.w", lambda w: w + 1), r"self\.model\.w of task 0 "),
    "a variable of a function": (
        closed_over,
        lambda self: self.add(),
        r"no longer refers to the protected array 'w' after epoch 0",
    ),
    "only a view was kept": (
        lambda self, framework: setattr(self, "inner", framework.protect("w", np.zeros(3))[1:]),
        set_to("inner", lambda inner: inner + 1),
        r"self\.inner of task 0 was a view of the protected array 'w'",
    ),
    "another type": (one, set_to("w", lambda w: w.view(np.int64)), r"self\.w of task 0 "),
}


@pytest.mark.parametrize("case", WRONG)
def test_a_name_that_is_bound_anew_is_an_error_at_the_next_boundary(case):
    begin, step, message = WRONG[case]
    with pytest.raises(UsageError, match=message):
        run(begin, step, end=lambda self: pytest.fail("it is too late"), epochs=1)


def test_an_array_that_nothing_refers_to_any_more_is_missed_wherever_it_was():
    module = ModuleType("module")
    with pytest.raises(UsageError, match="task 0 no longer refers to the protected array 'w' after epoch 2"):
        run(
            lambda self, framework: setattr(module, "w", framework.protect("w", np.zeros(3))),
            lambda self: setattr(module, "w", module.w + 1) if self.epoch == 2 else None,
        )


@pytest.mark.parametrize(
    ("begin", "message"),
    [
        (
            lambda self, framework: (one(self, framework), framework.protect("v", self.w)),
            r"did not keep the array that protect\('v'\) returned.* write self\.w = framework\.protect\('v', self\.w\)",
        ),
        (
            lambda self, framework: [setattr(self, "x", np.zeros(3)), framework.protect("w", self.x)].clear(),
            r"write self\.x = framework\.protect\('w', self\.x\)",
        ),
        (
            lambda self, framework: setattr(self, "w", framework.protect("w", np.zeros(3)) + 1),
            r"write self\.w = framework\.protect\('w', \.\.\.\)",
        ),
    ],
    ids=["of a protected one", "of an attribute", "of a copy"],
)
def test_a_result_of_protect_that_is_not_kept_is_an_error_before_the_first_epoch(begin, message):
    with pytest.raises(UsageError, match=message):
        run(begin, lambda self: pytest.fail("it is too late"))


def resized(self):
    self.w.resize(7, refcheck=False)


def given_a_shape(self):
    self.w.shape = (3, 1)


@pytest.mark.parametrize("change", [resized, given_a_shape])
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_an_array_that_changes_its_form_in_place_is_an_error(change):
    with pytest.raises(UsageError, match="'w' of task 0 was changed in place.*use save= and load="):
        run(one, change)


def in_place(self):
    self.w += 1
    self.w[0] = self.epoch
    np.add(self.w, 1, out=self.w)


def by_the_epoch(self):
    self.current = (self.u, self.new)[self.epoch % 2]
    self.current += 1


RIGHT = {
    "written in place": (one, in_place),
    "only a view was kept": (
        lambda self, framework: setattr(self, "inner", framework.protect("w", np.zeros(3))[1:]),
        set_to("inner", lambda inner: inner.__iadd__(1)),
    ),
    "the same view again": (shared, lambda self: setattr(self, "inner", self.w[1:])),
    "the same arrays in a new list": (shared, lambda self: setattr(self, "parameters", [self.w])),
    "a second name that each epoch sets": (
        lambda self, framework: (two(self, framework), setattr(self, "current", self.u)),
        by_the_epoch,
    ),
    "a second name for something else": (
        lambda self, framework: (one(self, framework), setattr(self, "before", self.w)),
        lambda self: setattr(self, "before", self.w.copy()),
    ),
    "a view that is something else": (
        lambda self, framework: (one(self, framework), setattr(self, "edge", self.w[:1])),
        lambda self: setattr(self, "edge", np.ones(1)),
    ),
    "an argument of a function": (
        lambda self, framework: setattr(self, "add", partial(np.add, 1, out=framework.protect("w", np.zeros(3)))),
        lambda self: self.add(1),
    ),
    "in the module": (
        lambda self, framework: globals().__setitem__("elsewhere", framework.protect("w", np.zeros(3))),
        lambda self: elsewhere.__iadd__(1),  # noqa: F821
    ),
    "nothing": (lambda self, framework: None, lambda self: None),
}


@pytest.mark.parametrize("case", RIGHT)
def test_what_a_failure_would_not_change_is_no_error(case):
    run(*RIGHT[case])


@pytest.mark.parametrize("reads", ["the next epoch", "exit"])
def test_a_second_name_that_is_read_before_it_is_set_is_an_error(reads):
    """Both arrays have kept a name. But where an epoch is repeated, `old` and `young` would be as init left them."""

    def begin(self, framework):
        two(self, framework)
        self.old, self.young = self.u, self.new

    def trade(self):
        self.young[:] = self.old + 1
        self.old, self.young = self.young, self.old

    with pytest.raises(UsageError, match=r"task 0 reads self\.(old|young), which was the protected array"):
        run(begin, trade, end=lambda self: self.old, epochs=1 if reads == "exit" else 2)


def test_tasks_may_know_each_other():
    tasks: list[tg.Task] = []

    def begin(self, framework):
        one(self, framework)
        self.tasks = tasks

    tasks += [Stateful(begin, in_place) for _ in range(3)]
    assert run_job(*tasks, epochs=EPOCHS) == 0


class Reporter(tg.Task):
    """Its `exit` reads what is set as `how` says."""

    def __init__(self, how):
        self.how = how

    def init(self, framework):
        self.steps = []
        if self.how == "in init":
            self.loss = 1.0
        elif self.how != "nowhere":
            self.loss = None

    def set_epoch(self, ctx, epoch):
        self.steps.append(epoch)
        if self.how != "in init":
            self.loss = object() if self.how == "a resource" else 0.5
        ctx.compose(lambda ins, outs: None)


class Careless(Reporter):
    def exit(self):
        self.result = (self.loss, self.steps)


class Careful(Reporter):
    def exit(self):
        if hasattr(self, "loss"):
            self.result = (self.loss, self.steps)


class Committed(Reporter):
    def committed(self, epoch):
        self.result = self.loss


@pytest.mark.parametrize(
    ("task", "method"),
    [(Careless("nowhere"), "exit"), (Careless("as None"), "exit"), (Committed("nowhere"), "committed")],
)
def test_a_result_that_only_epochs_set_is_missed_after_the_first_one(task, method):
    with pytest.raises(
        UsageError, match=f"{method} of task 0 reads self.loss, which (is set during epochs|is None after init)"
    ):
        run_job(task, epochs=9)
    assert task.steps == [0]


class Counting(tg.Task):
    def __init__(self, start):
        self.start = start

    def init(self, framework):
        self.root, self.hits = framework.task_id == 0, self.start

    def set_epoch(self, ctx, epoch):
        self.hits += 1
        ctx.compose(lambda ins, outs: None)

    def exit(self):
        if self.root:
            print("hits", self.hits)


@pytest.mark.parametrize("start", [0, 0.5, np.zeros(3)])
def test_a_result_that_init_sets_and_epochs_change_has_to_be_protected(start):
    with pytest.raises(UsageError, match=r"exit of task 0 reads self.hits, which epochs change: .* Protect it, as in"):
        run_job(Counting(start), epochs=9)


@pytest.mark.parametrize("task", [Careless("in init"), Careless("a resource"), Careful("nowhere")])
def test_what_init_sets_and_what_is_asked_for_may_be_read_at_the_end(task):
    assert run_job(task, epochs=3) == 0
    assert task.result[1] == [0, 1, 2]


class Drawing(tg.Task):
    """Adds up random numbers of a generator that `init` has made."""

    def __init__(self, generator, *, saves=False):
        self.generator, self.saves = generator, saves

    def init(self, framework):
        self.rng = self.generator
        self.sum = framework.protect("sum", np.full(1, self.rng.random()))
        if self.saves:
            framework.protect("rng", save=lambda: pickle.dumps(self.rng), load=lambda data: None)

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.draw)

    def draw(self, ins, outs):
        self.sum += self.rng.random()


@pytest.mark.parametrize("generator", [np.random.default_rng(1), np.random.RandomState(1), random.Random(1)])
def test_random_numbers_that_a_failure_would_repeat_are_an_error_after_the_first_epoch(generator):
    with pytest.raises(UsageError, match=r"task 0 draws from self.(rng|generator), .* Draw from ctx.rng"):
        run_job(Drawing(generator), epochs=9)
    assert run_job(Drawing(generator, saves=True), epochs=9) == 0


LENT = """
import sys, numpy as np, taskgraph as tg

class Node(tg.Task):
    def init(self, framework):
        self.id = framework.task_id
        self.w = framework.protect("w", np.zeros(2))

    def set_epoch(self, ctx, epoch):
        other = 1 - self.id
        ctx.compose(self.lend, outs=ctx.outbound(other, "x"))
        ctx.compose(self.take_back, ins=ctx.inbound(other, "x"))

    def lend(self, ins, outs):
        self.own, self.w = self.w, self.w + 1
        outs[0].put(self.w)

    def take_back(self, ins, outs):
        self.w = self.own
        self.w += ins[0].get()

    def exit(self):
        print("result", self.id, self.w)

job = tg.Job("lent", 2, epochs=8, progress="off")
job.set_task_builder(lambda task: Node())
sys.exit(job.start())
"""


def test_a_name_that_an_epoch_has_only_lent_is_given_back_where_a_failure_cuts_the_epoch_short(mpirun):
    done = mpirun.run(LENT, ranks=2, env={"TASKGRAPH_FAULTS": "kill rank=1 epoch=4 phase=compute.begin"}, ulfm=True)
    assert sorted(line for line in done.stdout.splitlines() if "result" in line) == [
        "result 0 [255. 255.]", "result 1 [255. 255.]",
    ], done  # fmt: skip

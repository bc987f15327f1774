"""Looking at a state leaves no trace: objects die when the program drops them, and stay as fast as they were."""

from __future__ import annotations

import collections
import gc
import types
import weakref

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import taskgraph as tg
from taskgraph._native.state.instances import attributes_in, set_inline
from taskgraph.garbage import without_collections
from taskgraph.state.comparing import contents
from tests.helpers.graph_programs import Program, forget_programs, wrong_after_kill, wrong_after_resume
from tests.helpers.program_runs import end_program
from tests.helpers.scripts import run, stopped_and_resumed, write

pytestmark = pytest.mark.usefixtures("in_own_folder")
STEPS = 4


class Plain:
    def __init__(self, item=None):
        self.item = item


class Slotted:
    __slots__ = ("item",)

    def __init__(self, item):
        self.item = item


def in_array(item):
    array = np.empty(1, object)
    array[0] = item
    return array


def first(holder):
    return holder[0]


def attribute(holder):
    return holder.item


HOLDERS = {
    "list": (lambda item: [item], first),
    "tuple": (lambda item: (item, 1), first),
    "dict": (lambda item: {0: item}, first),
    "deque": (lambda item: collections.deque([item]), first),
    "defaultdict": (lambda item: collections.defaultdict(list, {0: item}), first),
    "array of objects": (in_array, first),
    "instance": (Plain, attribute),
    "slots": (Slotted, attribute),
    "namespace": (lambda item: types.SimpleNamespace(item=item), attribute),
    "closure": (lambda item: lambda: item, lambda holder: holder()),
    "records": (lambda item: [Plain(item), *map(Plain, range(1000))], lambda holder: holder[0].item),
}
LEAVES = {"instance": Plain, "array": lambda: np.zeros(3), "set": set, "view": lambda: np.zeros(9)[2:]}
NESTS = st.tuples(
    st.sampled_from(list(LEAVES)),
    st.lists(st.sampled_from(list(HOLDERS)), max_size=3).filter(lambda names: names.count("records") < 2),
    st.integers(0, STEPS - 1),
)


class Nests:
    """Objects within holders within holders. Each nest is dropped in its step, and tells whether its object is gone."""

    def __init__(self, nests):
        self.plans, self.nests, self.are_gone = repr(nests), {}, []
        for at, (leaf, holders, _) in enumerate(nests):
            self.nests[at] = LEAVES[leaf]()
            for name in holders:
                self.nests[at] = HOLDERS[name][0](self.nests[at])

    def step(self, step):
        for at, (_, holders, when) in enumerate(eval(self.plans)):
            if when == step:
                found = self.nests.pop(at)
                for name in reversed(holders):
                    found = HOLDERS[name][1](found)
                reference = weakref.ref(found)
                del found
                self.are_gone.append(reference() is None)


def as_graph(make, *, is_replicated=False, **options):
    """Return the object that `make` returns, after its steps in a job."""
    ended = []

    class Node(tg.Task):
        def init(self, framework):
            self.state = framework.replicated("state", make) if is_replicated else make()

        def set_epoch(self, ctx, epoch):
            if is_replicated:
                ctx.update(lambda state: state.step(epoch), "state")
            else:
                ctx.compose(lambda ins, outs: self.state.step(epoch))

        def exit(self):
            ended.append(self.state)

    job = tg.Job("lifetimes", 1, epochs=STEPS, progress="off", **options)
    job.set_task_builder(lambda task_id: Node())
    assert job.start() == 0
    return ended[0]


def as_replicated(make, **options):
    return as_graph(make, is_replicated=True, **options)


def as_loop(make, **options):
    ended = tg.scratch([])

    def main(comm):
        state = make()
        for step in comm.steps(STEPS):
            state.step(step)
        ended.append(state)

    tg.run(main, tasks=1, progress="off", **options)
    return ended[0]


KINDS = pytest.mark.parametrize("as_job", [as_graph, as_replicated, as_loop])


@KINDS
@settings(max_examples=8)
@given(nests=st.lists(NESTS, min_size=6, max_size=12), is_restored=st.booleans())
def test_a_dropped_object_is_gone_at_once(as_job, nests, is_restored):
    assert as_job(lambda: Nests(nests), rehearse=is_restored).are_gone == [True] * len(nests)


class Town:
    def __init__(self):
        self.few, self.many, self.late = [Plain(1.0)], [Plain(float(n)) for n in range(1200)], []

    def step(self, step):
        self.late.append(Plain(0.0))
        for one in self.everyone():
            one.item += 1

    def everyone(self):
        return *self.few, *self.many, *self.late


@KINDS
@pytest.mark.parametrize("is_restored", [False, True])
def test_no_instance_gets_a_dictionary_which_would_slow_it_down(as_job, is_restored):
    town = as_job(Town, rehearse=is_restored)
    assert [one.item for one in town.many] == [n + STEPS for n in range(1200)]
    assert not any(dict in map(type, gc.get_referents(one)) for one in town.everyone())


@given(st.lists(st.tuples(st.sampled_from("abcdef"), st.none() | st.integers())))
def test_inline_attributes_are_read_and_written_in_the_order_of_a_dictionary(changes):
    cls = type("Fresh", (), {})
    value, copy, expected = cls(), cls(), {}
    for name, number in changes:
        if number is not None:
            setattr(value, name, expected.__setitem__(name, number) or number)
        elif expected.pop(name, None) is not None:
            delattr(value, name)
    assert list(attributes_in(value, []).items()) == list(expected.items())
    assert set_inline(copy, expected)
    assert list(vars(copy).items()) == list(expected.items())


@pytest.mark.parametrize("as_container", [list, lambda items: dict(enumerate(items))])
def test_the_short_way_through_many_instances_gives_the_stored_digests(as_container, monkeypatch):
    items = [Plain([n, "text", (n / 3, None)] if n % 7 else Plain(n)) for n in range(1200)]
    value = Plain((as_container(items), Plain(Plain(items[8]))))
    del items

    def digests():
        reader = contents.ContentReader(complete=True, summary=lambda _: None, summarized=(), cache=contents.Cache())
        return [(path, digest) for path, _, digest in reader.by_path(value)]

    taken, real = [], contents.checksums_of_instances
    monkeypatch.setattr(contents, "checksums_of_instances", lambda *given: taken.append(real(*given)) or taken[-1])
    short = digests()
    assert sum(map(bool, taken[0])) > 1000
    monkeypatch.setattr(contents, "checksums_of_instances", lambda *arguments: ())
    assert short == digests()


def test_an_array_can_still_be_resized():
    program = Program("self.x = np.ones(3)", "self.x.resize(epoch + 4, refcheck=False); return self.x.size")
    assert program.run() == program.plain()


def test_a_job_that_has_ended_keeps_nothing_alive():
    reference = weakref.ref(as_graph(lambda: Nests([("array", [], STEPS)])).nests[0])
    end_program()
    gc.collect()
    assert reference() is None


def test_the_variables_of_a_function_end_with_it_without_a_collection():
    references = tg.scratch([])

    def main(comm):
        one = Plain(np.zeros(3))
        references.append(weakref.ref(one))
        for _ in comm.steps(STEPS):
            one.item += 1

    with without_collections():
        tg.run(main, tasks=1, progress="off")
        assert references[0]() is None


MORTAL = """
    import weakref

    class Mortal:
        def __init__(self, ends, n):
            self.ends, self.n = ends, n

        def __del__(self):
            self.ends.append(self.n)

    class Cell:
        def __init__(self, n):
            self.n = n
"""
MORTALS = {
    "weak set": Program(
        "self.all = [Cell(n) for n in range(20)]; self.weak = weakref.WeakSet(self.all)",
        "self.all = [*self.all[2:], Cell(epoch)]; self.weak.add(self.all[-1]); return sum(one.n for one in self.weak)",
        MORTAL,
    ),
    "weak cache of arrays": Program(
        "self.all = {n: np.ones(n) for n in range(10)}; self.cache = weakref.WeakValueDictionary(self.all)",
        "del self.all[epoch]; return sum(self.cache)",
        MORTAL,
    ),
    "weak reference": Program(
        "self.one = Cell(1); self.weak = (weakref.ref(self.one),)",
        "if epoch == 2: self.one = Cell(2)\nreturn self.weak[0]() is None",
        MORTAL,
    ),
    "__del__": Program(
        "self.ends = []; self.all = [Mortal(self.ends, n) for n in range(5)]",
        "self.all = [*self.all[1:], Mortal(self.ends, 10 * epoch)]; return sum(self.ends) + 1000 * len(self.ends)",
        MORTAL,
    ),
    "weakref.finalize": Program(
        "self.ends, self.all = [], [Cell(n) for n in range(4)]\n"
        "for one in self.all: weakref.finalize(one, self.ends.append, one.n)",
        "self.all = [*self.all[1:], Cell(epoch)]; weakref.finalize(self.all[-1], self.ends.append, 10 * epoch)\n"
        "return sum(self.ends) + 1000 * len(self.ends)",
        MORTAL,
    ),
    "lists that trade places while a handle has one": Program(
        "self.a, self.b = [0], [0]; self.handle = tg.scratch(Cell(Cell(self.a)))",
        "self.a, self.b = self.b, self.a; self.handle.n.n.append(epoch); return sum(self.a)",
        MORTAL,
    ),
    "lists that trade places": Program(
        "self.a, self.b = [[1], [2]], [[3]]; self.inner = self.a[0]",
        "self.a, self.b = self.b, [[epoch], *self.a]; self.inner.append(1); return sum(map(sum, self.a + self.b))",
    ),
}


def test_a_graph_that_resumes_sees_each_end_once():
    assert wrong_after_resume(MORTALS) == []
    forget_programs()


def test_so_it_does_after_a_kill(mpirun):
    assert wrong_after_kill(MORTALS, mpirun) == []


def test_so_does_a_script_that_resumes(tmp_path):
    source = """
        import weakref

        class Particle:
            count = 0

            def __init__(self):
                Particle.count += 1
                known.add(self)
                weakref.finalize(self, ends.append, Particle.count).atexit = False

            def __del__(self):
                Particle.count -= 1

        known, ends, counts = weakref.WeakSet(), [], []
        particles = [Particle() for _ in range(9)]
        methods = [weakref.WeakMethod(one.__init__) for one in particles]
        for step in tg.steps(7):
            particles = [*particles[2:], Particle()]
            counts.append((Particle.count, len(known), len(ends), sum(one() is None for one in methods)))
            stop_at(2, step)
        say(counts, ends)
    """
    script = write(tmp_path, source)
    plain = run(script, ranks=None, env={"PLAIN": ""})
    assert stopped_and_resumed(script)[1].stdout == plain.stdout


FLOCK = [Plain(n) for n in range(STEPS + 1)]
WATCHED = weakref.WeakSet(FLOCK)


def test_a_loop_stops_if_it_drops_an_object_that_other_tasks_start_from():
    def main(comm):
        for _ in comm.steps(STEPS):
            FLOCK.pop()
        return len(WATCHED)

    with pytest.raises(tg.UsageError, match=r"FLOCK\[\d\] is dropped by the function.* create it inside the function"):
        tg.run(main, tasks=2, progress="off")

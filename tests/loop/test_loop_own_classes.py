"""The program's own classes keep all attributes of their objects, whatever they leave out of pickles."""

from __future__ import annotations

import collections
import dataclasses
import logging
import re
import threading
import weakref

import numpy as np
import pytest

import taskgraph as tg

STEPS = 6


class Model:
    """Its pickles have no history and no communicator."""

    def __init__(self, comm):
        self.comm, self.weight, self.history = comm, 1.0, []

    def __getstate__(self):
        return {"weight": self.weight}

    def __setstate__(self, state):
        self.comm, self.weight, self.history = None, state["weight"], []

    def update(self):
        self.weight = self.comm.allreduce(self.weight) / 3
        self.history.append(self.weight)


class Solver:
    """Its pickles have only what it was made from."""

    def __init__(self, order):
        self.order, self.count = order, 0

    def __reduce__(self):
        return Solver, (self.order,)


class Table(dict):
    """Its items are its attributes."""

    def __init__(self, **items):
        super().__init__(**items)
        self.__dict__ = self


class Stack(list):
    def __init__(self, size):
        super().__init__()
        self.size = size

    def __iter__(self):
        return reversed(self[:])


class Wrapper:
    __slots__ = "inner", "unused"

    def __init__(self, inner):
        self.inner = inner

    def __getattr__(self, name):
        return getattr(self.inner, name)


@dataclasses.dataclass(frozen=True, slots=True)
class Point:
    near: list


class Symbol:
    """There is one object for each name."""

    known: dict[str, Symbol] = {}  # noqa: RUF012

    def __new__(cls, name):
        return cls.known.setdefault(name, object.__new__(cls))

    def __reduce__(self):
        return Symbol, ("x",)


SYMBOL = Symbol("x")


class Counter:
    """A match cannot be kept. So the class says how its objects are made again."""

    def __init__(self, count=0):
        self.count, self.lock, self.match = count, threading.Lock(), re.match("", "")

    def __getstate__(self):
        return self.count

    def __setstate__(self, count):
        self.__init__(count)


def made(comm):
    model, solver, table, stack = Model(comm), Solver(3), Table(a=1), Stack(9)
    wrapper, point, symbol, counter = Wrapper([]), Point([]), Symbol("x"), Counter()
    point.near.append(point)
    return model, solver, table, stack, wrapper, point, symbol, counter


def change(step, model, solver, table, stack, wrapper, point, symbol, counter):
    model.update()
    solver.count += 1
    table.a += 1
    table["b"] = table.a
    stack.append(step)
    wrapper.append(step)
    counter.count += 1
    assert symbol is SYMBOL
    assert point.near[0] is point


def found(model, solver, table, stack, wrapper, point, symbol, counter):
    return model.history, solver.count, dict(table), stack, stack.size, wrapper.inner, counter.count


def made_before_the_loop(comm):
    objects = made(comm)
    for step in comm.steps(STEPS):
        change(step, *objects)
    return found(*objects)


def made_in_the_loop(comm):
    objects = None
    for step in comm.steps(STEPS):
        objects = objects or made(comm)
        change(step, *objects)
    return found(*objects)


@pytest.mark.parametrize("program", [made_before_the_loop, made_in_the_loop])
def test_an_object_keeps_all_its_attributes(program, caplog):
    once = tg.run(program, tasks=2, progress="off")
    assert tg.run(program, tasks=2, progress="off", rehearse=1) == once
    assert once[1] == STEPS
    assert not caplog.records


class Warm:
    def __init__(self):
        self.work = 0

    def advance(self, x):
        self.work += x
        if self.work > 4:
            self.__class__ = Hot


class Hot(Warm):
    def advance(self, x):
        self.work += 10 * x


def test_an_object_keeps_the_class_that_the_loop_has_given_it():
    def program(comm):
        machine = Warm()
        for _ in comm.steps(STEPS):
            machine.advance(comm.allreduce(1))
        return machine.work, type(machine)

    once = tg.run(program, tasks=2, progress="off")
    assert tg.run(program, tasks=2, progress="off", rehearse=1) == once
    assert once[1] is Hot


def test_a_subclass_of_a_dictionary_that_has_a_default_is_kept():
    class Groups(collections.defaultdict):
        def __init__(self, name):
            super().__init__(list)
            self.name = name

    def program(comm):
        for step in comm.steps(STEPS):
            if step == 0:
                groups = Groups("even")
            groups[step % 2].append(comm.allreduce(step))
        return groups.name, dict(groups)

    once = tg.run(program, tasks=2, progress="off")
    assert tg.run(program, tasks=2, progress="off", rehearse=1) == once


class Node:
    def __init__(self, parent=None):
        self.parent, self.children, self.count = parent and weakref.ref(parent), [], 0

    def add(self):
        self.count += 1


def test_weak_references_made_in_the_loop_are_kept():
    def program(comm):
        root, ended, add, near = Node(), None, None, weakref.WeakSet()
        names, sizes = weakref.WeakValueDictionary(root=root), weakref.WeakKeyDictionary({root: 0})
        for step in comm.steps(STEPS):
            child = Node(root)
            root.children.append(child)
            near.add(child)
            names[step] = sizes[child] = child
            if step == 1:
                ended, add = weakref.ref(Node()), weakref.WeakMethod(root.add)
            if step:
                add()()
            for one in root.children:
                one.parent().count += comm.allreduce(1)
        return root.count, ended(), len(near), names[3] is root.children[3], len(names), len(sizes)

    once = tg.run(program, tasks=2, progress="off")
    assert tg.run(program, tasks=2, progress="off", rehearse=1) == once


def test_a_long_chain_of_objects_made_in_the_loop_is_kept(caplog):
    def program(comm):
        first = last = Node()
        for step in comm.steps(STEPS):
            for number in range(500):
                last.children.append(Node(last))
                last = last.children[0]
                last.count = number + comm.allreduce(step)
        total, node = 0, first
        while node.children:
            total, node = 31 * total % 1_000_003 + node.count, node.children[0]
            assert node.parent().children[0] is node
        return total

    once = tg.run(program, tasks=1, progress="off")
    assert tg.run(program, tasks=1, progress="off", rehearse=1) == once
    assert not caplog.records


def test_weak_proxies_are_kept():
    def program(comm):
        root = Node()
        first, later, ended = weakref.proxy(root), None, weakref.proxy(Node())
        for step in comm.steps(STEPS):
            first.count += comm.allreduce(1)
            if step > 2:
                later.add()
            later = weakref.proxy(root)
        with pytest.raises(ReferenceError):
            ended.add()
        return root.count

    once = tg.run(program, tasks=2, progress="off")
    assert tg.run(program, tasks=2, progress="off", rehearse=1) == once


def test_an_object_that_would_end_with_a_restart_delays_the_next_boundary(caplog):
    def program(comm):
        near, only = weakref.WeakSet(), None
        for step in comm.steps(STEPS):
            if step == 1:
                only = Node()
                near.add(only)
            comm.barrier()
        return len(near)

    assert tg.run(program, tasks=1, progress="off", rehearse=1) == 1
    assert "an object of type Node is only reached by weak references" in caplog.text


class LoadingThread(threading.Thread):
    def run(self):
        self.data = np.zeros(1)


def adds_attributes(comm):
    log, loader = logging.getLogger("with attributes"), LoadingThread()
    loader.start()
    loader.join()
    log.count, log.history = 0, []
    for step in comm.steps(3):
        loader.data += comm.allreduce(1)
        log.count += 1
        log.history.append((comm.rank, step))
    return loader.data[0], log.count, log.history


@pytest.mark.parametrize("rehearse", [0, 1])
def test_data_that_a_program_adds_to_a_thread_or_a_logger_is_kept(rehearse):
    assert tg.run(adds_attributes, tasks=2, progress="off", rehearse=rehearse) == (6, 3, [(0, 0), (0, 1), (0, 2)])


def test_a_thread_that_runs_across_steps_is_named_once(caplog):
    def program(comm):
        def watch():
            done.wait(60)

        done = threading.Event()
        thread = threading.Thread(target=watch)
        thread.start()
        try:
            for _ in comm.steps(3):
                comm.barrier()
        finally:
            done.set()
            thread.join()

    tg.run(program, tasks=2, progress="off", rehearse=1)
    assert caplog.text.count("(watch) runs across steps") == 1

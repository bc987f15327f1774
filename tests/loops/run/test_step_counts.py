"""Arguments that only say how many steps an outermost loop has may differ when a program goes on from a checkpoint."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest

from taskgraph.loops.run.program import Program


@dataclass
class Training:
    epochs: int = 3
    batches: int = 10
    rate: float = 0.1

    @property
    def steps(self):
        return self.epochs * self.batches


@dataclass
class Config:
    train: Training = field(default_factory=Training)
    seed: int = 1


def compared(function, *args):
    return {name.removeprefix("inputs") for name, _ in Program(function, args).inputs()}


def numbers(comm, first, n, half, rate, seen, name, unused):
    for step in comm.steps(first, n, label=name):
        for inner in comm.steps(half // 2):
            print(step, inner, rate)
    for step in comm.steps(seen):
        print(step, [seen for _ in range(3)])


def also_without_taskgraph(comm, n, m, k, tqdm):
    steps = comm.steps(n) if hasattr(comm, "steps") else range(n)
    for _ in tqdm(steps):
        for _ in tqdm(comm.steps(m), desc="inner", total=m, disable=None):
            tqdm(comm.steps(k), desc=k)


def by_variables(comm, n, m, k, rate):
    last: int = max(n, 10)
    both = size = m
    _ = print(k)
    for _ in comm.steps(last):
        for _ in comm.steps(both):
            size *= rate


def sees_all(comm, n):
    for _ in comm.steps(n):
        print(locals())


def parts(comm, cfg, args, table):
    for _ in comm.steps(cfg.train.epochs):
        for _ in comm.steps(args.steps, table["steps"]):
            print(cfg.seed, cfg.train.rate, args.rate, table["rate"])


def a_property(comm, cfg):
    for _ in comm.steps(cfg.train.epochs):
        print(cfg.train.steps)


def a_property_for_steps(comm, training):
    for _ in comm.steps(training.steps):
        print(training.rate)


def a_method(comm, table):
    for _ in comm.steps(table["steps"]):
        print(table.get("steps"))


def another_name(comm, args):
    options = args
    for _ in comm.steps(args.steps):
        print(options.steps)


TABLE = {"steps": 3, "rate": 0.1}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("function", "args", "expected"),
    [
        (numbers, (1, 2, 3, 4, 5, 6, 7), {"['half']", "['rate']", "['seen']", "['unused']"}),
        (also_without_taskgraph, (1, 2, 3, 4), {"['m']", "['k']", "['tqdm']"}),
        (by_variables, (1, 2, 3, 4), {"['m']", "['k']", "['rate']"}),
        (sees_all, (1,), {"['n']"}),
        (
            parts,
            (Config(), SimpleNamespace(**TABLE), OrderedDict(TABLE)),
            {"['cfg'].train.batches", "['cfg'].train.rate", "['cfg'].seed"}
            | {"['args'].rate", "['args'].steps", "['table']['rate']", "['table']['steps']"},
        ),
        (
            a_property,
            (Config(),),
            {f"['cfg'].{name}" for name in ("train.epochs", "train.batches", "train.rate", "seed")},
        ),
        (a_property_for_steps, (Training(),), {"['training'].rate"}),
        (a_method, (TABLE,), {"['table']['steps']", "['table']['rate']"}),
        (another_name, (SimpleNamespace(**TABLE),), {"['args'].steps", "['args'].rate"}),
        (lambda comm, n, m: [m for _ in comm.steps(n)], (1, 2), {"['m']"}),
        (eval("lambda comm, n: comm.steps(n)"), (1,), {"['n']"}),  # without a source
    ],
)
def test_the_others_are_compared(function, args, expected):
    assert compared(function, *args) == expected

"""Tasks whose epochs create, share, slice, change and drop arrays and objects, each by a script that a seed draws.

As a program it runs many of them, and prints the seeds whose results differ from those of plain Python.
"""

import random
import sys
from itertools import combinations

import numpy as np

import taskgraph as tg

EPOCHS, TASKS = 12, 24
SLICES = [np.s_[1:], np.s_[::-1], np.s_[::2], np.s_[...], np.s_[None]]


class Holder:
    def __init__(self, value):
        self.value = value


def first_state(seed, protect):
    """Return two arrays, of which one is large enough to be stored apart, and two objects."""
    arrays = [protect("small", np.arange(6.0)), protect("large", np.asfortranarray(np.ones((70, 30))))]
    early = [arrays[0], arrays[1][3]][: seed % 3]
    return arrays, protect("things", list(early), copy=False), protect("named", {})


def step(seed, epoch, state):
    rng, (arrays, things, named) = random.Random(f"{seed} {epoch}"), state
    for _ in range(4):
        anything = rng.choice([*arrays, *things, *named.values()])
        array = unwrapped(anything)
        match rng.choice(["create", "share", "slice", "slice", "wrap", "name", "change", "change", "drop"]):
            case "create":
                things.append(np.full(rng.choice([3, 900]), float(epoch)))
            case "share":
                things.append(anything)
            case "slice":
                things.append(array[rng.choice(SLICES)])
            case "wrap":
                things.append(rng.choice([Holder, lambda one: (one,), lambda one: [one]])(anything))
            case "name":
                named[rng.choice("abc")] = anything
            case "change":
                array += epoch + 1
            case "drop" if things:
                del things[rng.randrange(len(things))]


def unwrapped(thing):
    while not isinstance(thing, np.ndarray):
        thing = thing.value if isinstance(thing, Holder) else thing[0]
    return thing


def described(state):
    """Return all values, which of them are the same object, and which share memory."""
    arrays, things, named = state
    roots = [*arrays, *things, *named.values()]
    pairs = [(one, other, unwrapped(one), unwrapped(other)) for one, other in combinations(roots, 2)]
    aliasing = [(one is other, first is second, np.shares_memory(first, second)) for one, other, first, second in pairs]
    return [unwrapped(root).tolist() for root in roots], aliasing


def plain(seed):
    state = first_state(seed, lambda name, value, copy=True: value)
    for epoch in range(EPOCHS):
        step(seed, epoch, state)
    return described(state)


class Scripted(tg.Task):
    def __init__(self, seed):
        self.seed = seed

    def init(self, framework):
        self.state = first_state(self.seed, framework.protect)

    def set_epoch(self, ctx, epoch):
        ctx.compose(lambda ins, outs: step(self.seed, epoch, self.state))

    def exit(self):
        return described(self.state)


if __name__ == "__main__":
    job = tg.Job("aliasing", TASKS, epochs=EPOCHS, backups=1, protect_every=3, strict=1, progress="off")
    job.set_task_builder(Scripted)
    if status := job.start():
        sys.exit(status)
    if job.is_main:
        print("differ:", [seed for seed, result in enumerate(job.results) if result != plain(seed)])

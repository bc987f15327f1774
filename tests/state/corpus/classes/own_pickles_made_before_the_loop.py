import dataclasses
import re
import threading

import taskgraph as tg

TASKS = 2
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

    known: dict[str, "Symbol"] = {}  # noqa: RUF012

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


def main(comm):
    objects = made(comm)
    for step in comm.steps(STEPS):
        change(step, *objects)
    assert objects[1].count == STEPS
    return found(*objects)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)

import enum
import weakref

import taskgraph as tg

TASKS = 3
STEPS = 7
LIKE_A_PLAIN_LOOP = True


class OneOfEach(type):
    made: dict[type, object] = {}  # noqa: RUF012

    def __call__(cls):
        return cls.made.setdefault(cls, super().__call__())


class Statistics(metaclass=OneOfEach):
    steps = 0


class Weighed:
    def __init__(self):
        self.values = weakref.WeakKeyDictionary()

    def __get__(self, owner, cls=None):
        return self.values.get(owner, 0)

    def __set__(self, owner, value):
        self.values[owner] = value


class Particle:
    mass = Weighed()
    made: list[object] = []  # noqa: RUF012
    number = 0

    def __init__(self):
        self.made.append(self)
        Particle.number += 1

    def grow(self):
        self.mass += 1


class Star(Particle):
    def explode(self):
        self.mass *= 2


class Phase(enum.Enum):
    SOLVE = 1

    def __init__(self, number):
        self.calls = 0


def main(comm):
    star = Star()
    for step in comm.steps(STEPS):
        Star()
        star.grow()
        Statistics().steps += step
        Phase.SOLVE.calls += 1
        if step == 3:
            Star.grow = Star.explode
    return comm.gather(
        (star.mass, Star.number, len(Particle.made), Statistics().steps, Phase.SOLVE.calls, star in Particle.made)
    )


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)

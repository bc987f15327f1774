import shapely
import sympy

import taskgraph as tg

TASKS = 1
EXPECTED = ("2*(x + 1)", True, 0.5)


def main(comm):
    made = []
    for _ in comm.steps(4):
        made.append((sympy.factor(2 * sympy.Symbol("x") + 2), shapely.set_precision(shapely.box(0, 0, 2, 2), 0.5)))
    return str(made[0][0]), made[0][0] == made[-1][0], float(shapely.get_precision(made[0][1]))


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)

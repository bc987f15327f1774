from scipy.spatial.transform import Rotation

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    turn, position = Rotation.from_euler("x", 0.1), Rotation.identity()
    for _ in comm.steps(STEPS):
        position = position * turn
        comm.barrier()
    return position.as_quat()


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)

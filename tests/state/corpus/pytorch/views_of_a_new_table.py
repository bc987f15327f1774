import torch

import taskgraph as tg

TASKS = 2
STEPS = 9


def main(comm):
    particles = torch.ones(5, 4)
    for step in comm.steps(STEPS):
        if step % 3 == 1:
            particles = torch.cat([particles, torch.ones(1, 4)])
            position, velocity = particles[:, :2], particles.detach()[:, 2:]
        if step:
            position += velocity * comm.allreduce(step)
    return particles


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)

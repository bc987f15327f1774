"""What the jobs of the series compute, in plain NumPy. All values are integers, so no order of a sum matters."""

import zlib

import numpy as np

PRIME = 1_000_003


def first_x(plan, task):
    return (np.arange(plan.width) + 1) * (task + 2) % PRIME


def first_table(plan, task):
    return np.arange(plan.tables[task]) + task


def layers_of(plan, x):
    return {layer: x + layer for layer in range(plan.layers)}


def burst_of(plan, x):
    return [int(x[0]) + number for number in range(plan.burst)]


def letters_of(plan, task, x):
    """Return what a task sends to each other one: a short value or a long one."""
    return [x[: 1 if (task + other) % 2 else None] + other for other in range(plan.tasks)]


def mix(x, *values):
    """Mix numbers, arrays and containers of them into an array, so that each of them and their order count."""
    for value in values:
        if isinstance(value, list | dict):
            mix(x, *(value.values() if isinstance(value, dict) else value))
        else:
            x[:] = (31 * x + (7 if value is None else value)) % PRIME


def advance(plan, task, epoch, state, inputs):
    """Change the state of a task. Its table changes everywhere, in many places, in one place, or not at all."""
    x, table, common, history = state
    mix(x, inputs, table[epoch % len(table)], common[0], len(history))
    stride = (1, plan.stride, plan.stride, len(table), None)[(epoch + plan.seed) % 5]
    if stride is not None:
        table[::stride] += x[0]
    common += epoch + (task in plan.dissenters)
    if plan.has_objects:
        history.append(x[: 1 + epoch].copy())


def result_of(plan, state):
    """Return the result of a task. It lies in the state, and differs from what a restore would put there."""
    x, table, common, history = state
    np.negative(table, out=table)
    return [x, table if plan.returns_tables else np.array(zlib.crc32(table)), common, *history]


def first_state(plan, task):
    return first_x(plan, task), first_table(plan, task), first_x(plan, 0), []


def digest(results):
    crc = 0
    for result in results:
        for array in result:
            crc = zlib.crc32(np.ascontiguousarray(array), crc)
    return f"{crc:08x}"


def plain(plan):
    """Return the digest of the results of all tasks."""
    tasks = range(plan.tasks)
    states, model, sent = [first_state(plan, task) for task in tasks], first_x(plan, 1), []
    for epoch in range(plan.epochs):
        xs = [state[0].copy() for state in states]
        sent.append(xs)
        mix(model, sum(xs))
        for task in tasks:
            left, right = (task - 1) % plan.tasks, (task + 1) % plan.tasks
            inputs = [
                sent[epoch - plan.delay][left] if epoch >= plan.delay else None,
                layers_of(plan, xs[right]),
                burst_of(plan, xs[left]),
                xs[0],
                xs,
                [letters_of(plan, other, xs[other])[task] for other in tasks] if plan.has_letters else [],
                sum(xs) if task == 1 else None,
                sum(xs[: task + 1]) if plan.kind == "run" else None,
                model,
            ]
            advance(plan, task, epoch, states[task], inputs)
    return digest(result_of(plan, state) for state in states)

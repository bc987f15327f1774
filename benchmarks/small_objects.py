"""Compare a job whose state is many small objects with the plain program.

    python benchmarks/small_objects.py [--objects N] [--program graph run steps] [--rounds N]

Each of 20 epochs updates two attributes of each object. The job runs in one process, with its default checkpoints.
The CPU time and the memory are those beyond a run with 100 objects. "loop" is the time of the program's own updates.
"""

import argparse
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time

EPOCHS = 20


class Agent:
    def __init__(self, number):
        self.number, self.wealth, self.age = number, 1.0, 0


def advance(agents):
    began = time.thread_time()
    for agent in agents:
        agent.wealth *= 1.001
        agent.age += 1
    return time.thread_time() - began


def loop(count, steps):
    agents, times = [Agent(number) for number in range(count)], []
    for _ in steps(EPOCHS):
        times.append(advance(agents))
    return times


def as_graph(count):
    import taskgraph as tg

    class Town(tg.Task):
        def init(self, framework):
            self.agents, self.times = [Agent(number) for number in range(count)], tg.scratch([])

        def set_epoch(self, ctx, epoch):
            ctx.compose(lambda ins, outs: self.times.append(advance(self.agents)))

        def exit(self):
            return self.times

    job = tg.Job("town", 1, epochs=EPOCHS)
    job.set_task_builder(lambda task_id: Town())
    job.start()
    return job.results[0]


def run_here(program, count):
    if program == "plain":
        times = loop(count, range)
    elif program == "graph":
        times = as_graph(count)
    else:
        import taskgraph as tg

        times = loop(count, tg.steps) if program == "steps" else tg.run(lambda comm: loop(count, comm.steps))
    print(time.process_time(), resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024, statistics.median(times))


def measure(program, count):
    """Return the CPU time, the peak of memory in MiB, and the time of an update."""
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, os.path.abspath(__file__), "--here", program, "--objects", str(count)]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=1800, check=True)
    return list(map(float, done.stdout.split()))


def beyond_start(program, count):
    (cpu_s, memory, loop_s), (start_s, start_memory, _) = measure(program, count), measure(program, 100)
    return cpu_s - start_s, memory - start_memory, loop_s


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--objects", type=int, default=1_000_000)
    parser.add_argument("--program", nargs="+", default=["graph"], choices=["graph", "run", "steps"])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--here", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.here:
        run_here(options.here, options.objects)
        return
    for program in options.program:
        rounds = [[beyond_start(one, options.objects) for one in ("plain", program)] for _ in range(options.rounds)]
        for at, (name, unit) in enumerate([("CPU", "s"), ("memory", "MiB"), ("loop", "s")]):
            plain = statistics.median(one[0][at] for one in rounds)
            ratio = statistics.median(one[1][at] / one[0][at] for one in rounds)
            print(f"{program:6} {name:7} plain {plain:7.3g} {unit:4} ratio {ratio:.2f}")


if __name__ == "__main__":
    main()

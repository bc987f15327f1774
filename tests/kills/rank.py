"""The script of a launch: ``mpirun -n RANKS python -m tests.kills.rank FILE``, where FILE is a pickle of its jobs.

Each job runs in a directory that is named after its number. There each process writes a file of notes: its rank in the
job, the paths that it takes, the unused shared memory of its host, the status, and the digests of the results.
"""

import logging
import os
import pickle
import signal
import sys
import threading
import time
from contextlib import ExitStack, chdir, suppress
from functools import partial
from importlib import import_module
from itertools import accumulate, cycle
from pathlib import Path
from unittest.mock import patch

from taskgraph import thresholds, trace
from taskgraph._native.epochs import pacer
from taskgraph._native.thresholds import reload
from taskgraph.core.engine.worker import balancing, task_timer
from taskgraph.core.protocol import balance, faults, pacing, slowness
from taskgraph.core.rank.probes import install
from taskgraph.core.snapshots.slots import SlotDir
from tests.kills import as_graph, as_loop, values
from tests.kills.plans import MOST_UNUSED_BYTES
from tests.kills.writes import Writes
from tests.programs import probes

WORLD_RANK = int(os.environ["OMPI_COMM_WORLD_RANK"])


def note(*words):
    os.write(NOTES[-1], f"{' '.join(map(str, words))}\n".encode())


class Observer:
    """The hook of `taskgraph.trace`: it notes paths, sets the alarms, and then calls the hook that injects faults."""

    def __init__(self, job, rank, directory):
        self.inner, self.directory, self.paths = trace.hook or (lambda point, subject: None), directory, set()
        self.alarms = {epoch: seconds for victim, epoch, seconds in job.failures.alarms if victim == rank}
        self.beginning = "epoch" if job.kind == "graph" else "step"

    def __call__(self, point, subject):
        if point == "path" and subject not in self.paths:
            self.paths.add(subject)
            note("path", subject)
        elif point == "commit.ending":
            note("unused", unused_bytes(self.directory.slots))
        elif self.alarms and point == self.beginning:
            if (subject if point == "epoch" else subject[0]) >= min(self.alarms):
                # SIGALRM ends the process at once, wherever it is, even while another thread holds the GIL.
                signal.setitimer(signal.ITIMER_REAL, self.alarms.popitem()[1])
        elif point == "commit.exiting" and signal.getitimer(signal.ITIMER_REAL)[0]:
            os.kill(os.getpid(), signal.SIGKILL)  # after the job, a death would cost the results
        self.inner(point, subject)


def unused_bytes(path):
    """Return how much of the memory in the slot files of a host belongs to no slot."""
    table, until = SlotDir.open(path).table, time.monotonic() + 2
    while True:  # a thread may still be giving back the pages of a huge slot
        taken = sum(512 * file.stat().st_blocks for file in path.glob("slots-*"))
        unused = taken - sum(table.memory(index)[2] for index in range(table.num_used))
        if unused <= MOST_UNUSED_BYTES or time.monotonic() > until:
            return unused
        time.sleep(0.05)


def interrupting(write, how, at):
    """Return a `Writes.write` that stops or kills the job in an epoch of its first launch."""

    def interrupted(self, epoch, on_commit):
        write(self, epoch, on_commit)
        if epoch < at or os.path.exists("launched again"):
            return
        if how == "crash":
            os.kill(os.getpid(), signal.SIGKILL)
        else:
            with suppress(FileExistsError):
                os.mkdir("stopped")
                os.kill(os.getpid(), signal.SIGUSR1)
            time.sleep(0.05)

    return interrupted


def run(number, job):
    """Run a job with its thresholds and its failures, and leave the process as it was."""
    with ExitStack() as stack:

        def change(owner, **attributes):
            for name, value in attributes.items():
                stack.enter_context(patch.object(owner, name, value))

        def observe(config, site, directory, probe=install.probe):
            note("rank", site.rank)
            probe(config, site, directory)
            trace.hook = Observer(job, site.rank, directory)
            if how := dict(job.failures.late).get(site.rank):
                change(probes.RankControl, next_decision=probes.RankControl.next_decision)
                probes.be_late(*how)

        change(thresholds, **job.thresholds)
        reload()
        change(trace, hook=None)
        change(install, probe=observe)
        change(faults, may_need_snapshots=lambda text: False)  # or a fault could never hit a late snapshot
        if job.moves_eagerly:
            change(task_timer, FIRST_WINDOW_S=0, WINDOW_S=0, _LONG_S=0)
            change(balance, SAMPLE_S=0, GAIN=1e-9, PAYS=0)
            change(slowness, PATIENCE_S=0)
            change(balancing, _REST=0)
        if job.pace == "uneven":
            change(pacer, monotonic=partial(next, accumulate(cycle([0, 0, 0, WORLD_RANK % 2 == 0]))))
        elif job.pace == "always" and job.kind == "run":
            change(import_module("taskgraph.loops.run.scheduler"), SHORTEST_S=0)
            change(pacing, WORK_PER_COST=0)

        options = {"name": f"job{number}"}
        if job.interruption:
            change(Writes, write=interrupting(Writes.write, *job.interruption))
        elif job.failures:  # without a fault, there would be no hook
            options["faults"] = job.failures.faults or "kill rank=0 epoch=1000000"
        return (as_graph if job.kind == "graph" else as_loop).run(job, **options)


def import_modules():
    """Do in the background what lazy imports of libraries do."""
    for number in range(3000):
        sys.modules.pop("colorsys", None)
        logging.getLogger(f"lazy.{number // 2}")
        __import__("colorsys")
        time.sleep(0.01)


def main():
    jobs = pickle.loads(Path(sys.argv[1]).read_bytes())
    flows = [flow for job in jobs.values() for program in job.programs for flow in program.flows]
    for library in sorted(values.OF_LIBRARIES.keys() & {flow.value for flow in flows}):
        import_module(library)
    if "RACES" in os.environ:
        sys.setswitchinterval(1e-5)
        threading.Thread(target=import_modules, daemon=True).start()
    for number, job in jobs.items():
        with chdir(str(number)):
            NOTES.append(os.open(f"notes.{WORLD_RANK}", os.O_WRONLY | os.O_CREAT | os.O_APPEND))
            print(f"job {number} begins", file=sys.stderr)
            status, digests = run(number, job)
        if digests is not None:
            note("results", *digests)
        note("status", status)
        if status != job.status:
            break
    sys.exit(status)


NOTES = []

if __name__ == "__main__":
    main()

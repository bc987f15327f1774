"""What `tg.Trainer` costs beside DistributedDataParallel: distilgpt2 with AdamW on two ranks, one thread each.

python benchmarks/training.py [--seconds 60] [--rounds 1] [2] [8] [2-tuned] [8-tuned] [kill]

Both programs compute micro-batches of two blocks of 64 tokens, 2 or 8 of them in a step, and run in turns. DDP saves
nothing. "tuned" gives both fused AdamW, and DDP `gradient_as_bucket_view`. A step is the mean over all steps after the
first three, for long enough to include snapshots at their default pace. Private memory is the peak of the anonymous
memory of all processes, and shared memory is the growth of /dev/shm.

The pause lasts from a kill within a step until the next forward pass, under `taskgraph run` and under
`torchrun --max-restarts`, which loads no checkpoint. Needs transformers, which downloads the model.
"""

import argparse
import json
import os
import re
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

HERE = Path(__file__).resolve().parent
GRAPH = ["taskgraph", "run", "-n", "2", HERE / "training_graph.py"]
DDP = ["torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2", "--max-restarts=1"]
DDP += [HERE / "training_ddp.py"]
STATE_BYTES = 3 * 4 * 81_912_576  # the weights, and two moments
WARM_STEPS, PATIENCE_S = 3, 300
AIMS = {"2": 0.85, "8": 0.95, "2-tuned": 0.95, "8-tuned": 1.0}


class Run:
    def __init__(self, process, log, shared_before):
        self.process, self.log, self._shared_before = process, log, shared_before
        self.private = self.shared = 0

    def family(self):
        return [self.process, *self.process.children(recursive=True)]

    def forwards(self):
        """Return the process and the time of each forward pass so far."""
        return [(int(pid), float(at)) for pid, at in re.findall(r"forward (\d+) (\S+) ", self.log.read_text())]

    def steps(self, tasks):
        """Return when one of the ranks began each step."""
        forwards = self.forwards()
        return [at for pid, at in forwards if pid == forwards[0][0]][:: tasks // 2]

    def wait_until(self, is_done, seconds=0):
        deadline = time.monotonic() + seconds + PATIENCE_S
        while not is_done():
            if self.process.poll() is not None or time.monotonic() > deadline:
                sys.exit(f"the program has ended or hangs:\n{self.log.read_text()[-4000:]}")
            self.private = max(self.private, sum(map(private_bytes, self.family())))
            self.shared = max(self.shared, shutil.disk_usage("/dev/shm").used - self._shared_before)
            time.sleep(0.2)


def private_bytes(process):
    with suppress(OSError, TypeError):  # it has ended
        return int(re.search(r"RssAnon:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())[1]) * 1024
    return 0


@contextmanager
def running(command, tasks, mode):
    environ = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "TOKENIZERS_PARALLELISM": "false"}
    environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"  # or restarted ranks may read the addresses of the old ones
    before = shutil.disk_usage("/dev/shm").used
    with tempfile.TemporaryDirectory() as directory, (log := Path(directory, "log")).open("a") as output:
        line = [sys.executable, "-m", *command, str(tasks), "1000", mode]
        process = psutil.Popen(line, cwd=directory, env=environ, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        run = Run(process, log, before)
        try:
            yield run
        finally:
            with suppress(psutil.NoSuchProcess):
                family = run.family()
                process.terminate()
                for left in psutil.wait_procs(family, 30)[1]:
                    left.kill()


def measure(command, tasks, mode, seconds):
    with running(command, tasks, mode) as run:
        run.wait_until(lambda: len(at := run.steps(tasks)) > WARM_STEPS and at[-1] - at[WARM_STEPS] >= seconds, seconds)
        steps = run.steps(tasks)[WARM_STEPS:]
    return (steps[-1] - steps[0]) / (len(steps) - 1), run.private, run.shared


def pause(command, step=8):
    """Return the pause after a kill, and the number of steps that are repeated."""
    with running(command, 2, "plain") as run:
        run.wait_until(lambda: len(run.forwards()) >= 2 * (step + 1))
        before, killed_at = run.forwards(), time.time()
        os.kill(max(pid for pid, _ in before), signal.SIGKILL)
        run.wait_until(lambda: len(run.forwards()) > len(before))
        first = re.search(r"epochs? (\d+)[\w -]* repeated", run.log.read_text())
        return run.forwards()[len(before)][1] - killed_at, step + 1 - (int(first[1]) if first else 0)


def lines_of(script):
    return sum(bool(line.strip()) for line in script.read_text().splitlines()[1:])


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("cases", nargs="*", default=[*AIMS, "kill"])
    args, found = parser.parse_args(), {}

    def row(name, ours, theirs, unit, aim):
        found[name] = round(ours / theirs, 3)
        print(f"{name:32} {ours:6.2f} {unit:2} against {theirs:6.2f}: {ours / theirs:.2f} (aim {aim})", flush=True)

    def in_turns(function, *arguments):
        rounds = [[function(command, *arguments) for command in (GRAPH, DDP)] for _ in range(args.rounds)]
        return ([statistics.median(figure) for figure in zip(*runs, strict=True)] for runs in zip(*rounds, strict=True))

    for case in args.cases:
        if case == "kill":
            ours, theirs = in_turns(pause)
            row("pause after a kill", ours[0], theirs[0], "s", 0.25)
            row("repeated steps", ours[1], theirs[1], "", "none")
        elif case in AIMS:
            tasks, _, mode = case.partition("-")
            ours, theirs = in_turns(measure, int(tasks), mode or "plain", args.seconds)
            row(f"step, {case}", ours[0], theirs[0], "s", AIMS[case])
            row(f"private memory, {case}", ours[1] / 1e9, theirs[1] / 1e9, "GB", "none" if mode else 0.95)
            row(f"shared memory, {case}", ours[2] / 1e9, STATE_BYTES / 1e9, "GB", 2)
        else:
            parser.error(f"{case!r} is not one of {', '.join(AIMS)}, kill")
    row("lines", lines_of(GRAPH[-1]), lines_of(DDP[-1]), "", 0.7)
    print(json.dumps(found))


if __name__ == "__main__":
    main()

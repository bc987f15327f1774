"""What a large state costs: pauses, time, memory, checkpoints and recovery. Side by side in one run.

python benchmarks/large.py [graphs] [disk] [run] [recovery] [checkpoint] [ranks] [objects]
                           [numpy|torch] [100|1000] [short]

The program is `large_program.py`, with two tasks. `short` runs it for 15 s and not for 60 s. It needs 16 GB of memory.

The state is ten NumPy arrays, or a PyTorch model with AdamW. The baseline is the same program without taskgraph.

- A snapshot pause takes 1.7 copies of the state, plus the time to visit all objects (0.1 s for the large model's 83
  layers). With PyTorch, Python's garbage collector adds 0.12 s once per run.
- The steps run the same code on both sides, but their CPU time varies by 10 % or more. All runs set
  MALLOC_TRIM_THRESHOLD_ and MALLOC_MMAP_THRESHOLD_ so that glibc keeps freed memory; otherwise page faults for the
  gradients vary twofold.
- Shared memory is allocated once, at 1.3 s per GiB on the manual's virtual machine. The kernel accounts for 0.14 s of
  that with huge pages, and 0.45 s without.
- Restoring is the time from the kill to the next step, minus 50 ms and the setup code. It reads the snapshot twice: to
  verify it, and to copy it into new pages.
- `ranks` resumes on two ranks what one, two or four have written. Time runs from the call of `tg.steps` to the next
  step, and memory is the whole job's peak until then. From one rank's checkpoint, rank 0 reads everything and sends
  half to rank 1, which waits meanwhile.
- `graphs` runs `large_graphs.py` on four simulated hosts with 128 MiB of state each. A figure is the highest sum of a
  host's private memory and slots, sampled every 5 ms, less that of the same job without state, over the state that the
  host began with.
- `disk` has the same graph, with 256 MiB for each task, write a snapshot to disk and, in turn, its arrays with `write`
  and `fsync`. The first is the whole pause of the job. It then reads a task's file into an array, in turn as a restore
  does and with `readinto`, each time without the page cache. The figures are medians of the ratios. TMPDIR chooses the
  disk.
"""

import collections
import contextlib
import functools
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import psutil
from launch import report

from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.testing import mpirun

PROGRAM = str(Path(__file__).resolve().with_name("large_program.py"))
GRAPH = str(Path(__file__).resolve().with_name("large_graphs.py"))
WAYS, MIB = ("steps", "run"), 1 << 20
RUN_S = 15 if "short" in sys.argv else 60
# Else glibc gives a share of the gradients back in each step, which differs from run to run, and the steps by a third.
KEEP_MEMORY = {"MALLOC_TRIM_THRESHOLD_": str(1 << 34), "MALLOC_MMAP_THRESHOLD_": str(1 << 25)}


def memory_of(job):
    """Return the private memory of all processes of a job, its keeper and etcd among them, and all shared memory."""
    total = shutil.disk_usage("/dev/shm").used
    for process in job:
        with contextlib.suppress(psutil.Error):
            info = process.memory_info()
            total += info.rss - info.shared
    return total


def processes_in(folder):
    """A keeper is no child of the launcher. But its environment is that of the job."""
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            found += [process] * (process.environ().get("LARGE") == folder)
    return found


def launch(way, kind, size, steps, event="", *, ranks=2, folder=None, flags=(), env=(), **options):
    """Run the program. Return the numbers that it has printed, by name; and its memory over time, as "memory"."""
    with tempfile.TemporaryDirectory() as temporary, tempfile.TemporaryFile("w+") as output:
        folder, arguments = folder or temporary, [PROGRAM, way, kind, str(size), str(steps)]
        supervised = [sys.executable, "-m", "taskgraph", "run", "-n", str(ranks), *flags, *arguments]
        command = mpirun.command(ranks, arguments) if way == "plain" else supervised
        environ = mpirun.environment(psutil.Process().environ(), Path(temporary)) | {"LARGE": folder, "EVENT": event}
        environ |= {"TASKGRAPH_CHECKPOINT": "off", "TASKGRAPH_BACKUPS": "0"}
        environ |= {f"TASKGRAPH_{name.upper()}": value for name, value in options.items()} | dict(env)
        found, before, job = collections.defaultdict(list), memory_of([]), []
        with subprocess.Popen(command, cwd=folder, env=environ, stdout=output, stderr=output) as launcher:
            for look in range(20_000):
                job = processes_in(folder) if look % 20 == 0 else job
                found["memory"].append((time.time(), memory_of(job) - before))
                time.sleep(0.05)
                if launcher.poll() is not None:
                    break
            launcher.kill()
        output.seek(0)
        text = output.read()
    if launcher.returncode not in (0, 75):
        sys.exit(f"{' '.join(command)} has failed:\n{text[-4000:]}")
    for words in map(str.split, text.splitlines()):
        with contextlib.suppress(ValueError):
            name, number = words
            found[name].append(float(number))
    return found


def peak(found, until=float("inf")):
    return max(nbytes for at, nbytes in found["memory"] if at <= until)


@functools.cache
def copy_s(size):
    return statistics.median(launch("plain", "numpy", size, 0, "copy")["copy"])


@functools.cache
def short_plain(kind, size):
    return launch("plain", kind, size, 10)


def steps_for(kind, size, seconds):
    """Return how many steps take so long. Most of a short run are slower, since they get their memory."""
    return max(6, round(seconds / min(short_plain(kind, size)["step"])))


@functools.cache
def fixed_memory(way, kind, ranks=2):
    """Return what a job needs without any state, beyond a plain one: supervisor, keeper, etcd, a spare rank."""
    steps = 3000 if kind == "torch" else 30_000
    return peak(launch(way, kind, 0, steps, ranks=ranks)) - peak(launch("plain", kind, 0, steps))


def states_more(nbytes, way, kind, size, ranks=2):
    """Return how many times the state of both tasks some memory is more than that of the plain run."""
    return (nbytes - peak(short_plain(kind, size)) - fixed_memory(way, kind, ranks)) / (2 * size * MIB)


def show(figures, name, ratio, aim, detail=""):
    figures[name] = round(ratio, 3)
    print(f"{name:52} {ratio:7.2f}   aim {aim:<5} {detail}", flush=True)


def pauses_s(found):
    return max(found["first"]) - min(found["start"] or [0]), max(found["pause"]), max(found["last"])


def run(figures, kind, size):
    """The plain run lies between the two others."""
    steps = steps_for(kind, size, RUN_S)
    found = {way: launch(way, kind, size, steps, env=KEEP_MEMORY) for way in ("steps", "plain", "run")}
    plain_s, copy = max(found["plain"]["loop"]), copy_s(size)
    for way in WAYS:
        name, own = f"{way} {kind} {size}:", found[way]
        pauses, loop_s = pauses_s(own), max(own["loop"]) - min(own["start"] or [0])
        detail = "first {:.3f} s, within {:.3f} s, last {:.3f} s; a copy {:.3f} s".format(*pauses, copy)
        show(figures, f"{name} longest pause", max(pauses) / copy, 3, detail)
        snapshots = sum(took_s > copy / 2 for took_s in own["snapshot"]) // 2
        step = statistics.median(own["step"]) / statistics.median(found["plain"]["step"])
        paused, paging = (f"{sum(own[part]) / 2 / plain_s:.1%}" for part in ("pause", "pages"))
        detail = f"{plain_s:.1f} s plain; {snapshots} snapshots; a step {step:.2f}; pauses {paused}; pages {paging}"
        show(figures, f"{name} time", loop_s / plain_s, 1.03, detail)
        detail = f"and {fixed_memory(way, kind) / MIB:.0f} MiB with any state"
        show(figures, f"{name} memory", states_more(peak(own), way, kind, size), 2.1, detail)
        SCALES[way, kind][size] = max(pauses), peak(own) - peak(found["plain"])


SCALES = collections.defaultdict(dict)


def back_at(found):
    """Return when both tasks had begun the first step that they begin twice."""
    return min(times[3] for name, times in found.items() if name.startswith("began") and len(times) == 4)


def recovery(figures, kind, size):
    """A spare rank takes over the task with tg.run, so that each rank restores one."""
    steps = steps_for(kind, size, 12)
    step = steps * 3 // 4
    for way, count in zip(WAYS, (2, 3), strict=True):
        name = f"{way} {kind} {size}:"
        found = launch(way, kind, size, steps, ranks=count, flags=["--no-replace"], faults=f"kill rank=1 step={step}")
        show(figures, f"{name} memory with a kill", states_more(peak(found), way, kind, size, count), 2.1)
        if way == "run":
            took_s, before_s = back_at(found) - found[f"ended{step - 1}"][0], max(found["before"][2:])
            detail = f"{took_s:.3f} s, of which {before_s:.3f} s before the loop"
            show(figures, f"{name} from a kill to the next step", (took_s - before_s - 0.05) / copy_s(size), 3, detail)
        with tempfile.TemporaryDirectory() as folder:
            stopped = launch(way, kind, size, steps, "stop", folder=folder, checkpoint="c")
            resumed = launch(way, kind, size, steps, folder=folder, checkpoint="c")
        stepping = sorted(at for name, times in resumed.items() if name.startswith("began") for at in times)
        most = states_more(peak(resumed, stepping[:4][-1]), way, kind, size)
        show(figures, f"{name} memory in a resume", most, 2.1)
        most = states_more(max(peak(stopped), peak(resumed)), way, kind, size)
        show(figures, f"{name} memory with checkpoints", most, 3.1)


def checkpoint(figures, kind, size):
    """The time of ours runs from the making of its directory to its manifest. Both sync their files."""
    if kind != "torch":
        return
    theirs = launch("plain", kind, size, 2, "dcp", ranks=4)
    with tempfile.TemporaryDirectory() as folder:
        launch("steps", kind, size, 2, "same", ranks=4, folder=folder, checkpoint="c")
        manifest = max(Path(folder).glob("c/*/*/manifest"), key=lambda path: path.stat().st_mtime)
        nbytes = sum(path.stat().st_size for path in manifest.parent.iterdir())
        made_at = float(subprocess.check_output(["stat", "--format=%.3W", manifest.parent]))
        took_s = manifest.stat().st_mtime - made_at
    show(figures, f"checkpoint of four tasks, {size}: size", nbytes / theirs["torch.save"][0], 1.1)
    show(figures, f"checkpoint of four tasks, {size}: time", took_s / max(theirs["dcp"]), 1, f"{took_s:.2f} s")


def ranks(figures, kind, size):
    """Two ranks resume from the checkpoint of two, of one and of four. The time runs from tg.steps to the next step."""
    if kind != "numpy":
        return
    took_s, most = {}, {}
    for old in 2, 1, 4:
        with tempfile.TemporaryDirectory() as folder:
            options = {"folder": folder, "checkpoint": "c", "resume": "changed"}
            launch("steps", "slabs", size, 40, "stop", ranks=old, checkpoint_every="31", **options)
            resumed = launch("steps", "slabs", size, 40, **options)
        first_at = sorted(at for name, times in resumed.items() if name.startswith("began") for at in times)[1]
        took_s[old], most[old] = max(resumed["pause"][:2]), peak(resumed, first_at)
    for old in 1, 4:
        detail = f"{took_s[old]:.2f} s against {took_s[2]:.2f} s"
        show(figures, f"from {old} ranks to 2, {size}: time", took_s[old] / took_s[2], "", detail)
        detail = f"{most[old] / MIB:.0f} MiB against {most[2] / MIB:.0f} MiB"
        show(figures, f"from {old} ranks to 2, {size}: memory", most[old] / most[2], "", detail)


def objects(figures):
    for count in (1000, 10_000):
        steps = steps_for("objects", count, 5)
        for way in WAYS:
            found = launch(way, "objects", count, steps)
            SCALES[way, "objects"][count] = max(pauses_s(found)), peak(found) - peak(short_plain("objects", count))


def memory_of_host(pid, directory, host):
    try:
        info = psutil.Process(pid).memory_info()
        slots = sum(512 * path.stat().st_blocks for path in directory.glob(f"*/large-*-{host}/slots/slots-*"))
    except (psutil.Error, OSError):  # the host is lost, or the job is over
        return 0
    return info.rss - info.shared + slots


def peak_of_hosts(size, **options):
    """Run the graph. Return the most memory that any of its hosts has had."""
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        environ = mpirun.environment(psutil.Process().environ(), Path(folder))
        environ |= {"TASKGRAPH_CHECKPOINT": "off", "TASKGRAPH_BACKUPS": "0"}
        environ |= {f"TASKGRAPH_{name.upper()}": value for name, value in (options | {"directory": directory}).items()}
        command = [sys.executable, "-m", "taskgraph", "run", "-n", "4", "--oversubscribe", "--no-replace", GRAPH]
        log, most, deadline = Path(folder, "log"), 0, time.monotonic() + 600
        with log.open("w") as output:
            job = subprocess.Popen([*command, str(size), "30"], cwd=folder, env=environ, stdout=output, stderr=output)
        while job.poll() is None and time.monotonic() < deadline:
            for host, pid in re.findall(r"^host(\d) (\d+)$", log.read_text(), re.MULTILINE):
                most = max(most, memory_of_host(int(pid), Path(directory), host))
            time.sleep(0.005)
        job.kill()
        if job.wait():
            sys.exit(f"{' '.join(command)} has failed with {options}:\n{log.read_text()[-4000:]}")
    return most


def graphs(figures, size=128):
    saving = {"checkpoint": "saved", "checkpoint_every": "2s"}
    settings = [
        ("no backups", 3.1, {}),
        ("no backups, checkpoints", 3.1, saving),
        ("one backup", 5.2, {"backups": "1"}),
        ("one backup, a snapshot in each epoch", 5.2, {"backups": "1", "protect_every": "1"}),
        ("one backup, checkpoints, a lost host", 8.2, saving | {"backups": "1", "faults": "kill-host host=1 epoch=12"}),
        ("snapshots on disk", 1.1, saving | {"snapshots": "disk"}),
    ]
    fixed = peak_of_hosts(0)
    for name, aim, options in settings:
        show(figures, f"graph, {name}", (peak_of_hosts(size, **options) - fixed) / (size * MIB), aim)


def show_ratios(figures, name, ours_s, plain_s, aim):
    ratios = [ours / plain for ours, plain in zip(ours_s, plain_s, strict=True)]
    detail = f"{min(ratios):.2f} to {max(ratios):.2f}; plain {statistics.median(plain_s):.2f} s"
    show(figures, name, statistics.median(ratios), aim, detail)


def read_s(path, read):
    with open(path, "rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    began = time.perf_counter()
    read()
    return time.perf_counter() - began


def disk(figures, size=256, rounds=7):
    with tempfile.TemporaryDirectory() as folder:
        environ = mpirun.environment(os.environ, Path(folder)) | {"COMPARE": "1", "TASKGRAPH_SNAPSHOTS": "disk"}
        environ |= {"TASKGRAPH_CHECKPOINT_EVERY": "2", "TASKGRAPH_KEEP_CHECKPOINTS": "100"}
        command = [sys.executable, "-m", "taskgraph", "run", "-n", "4", "--oversubscribe", "--checkpoint", "saved"]
        command += [GRAPH, str(size), str(2 * rounds + 1)]
        text = subprocess.check_output(command, cwd=folder, env=environ, text=True, timeout=900)
        at = collections.defaultdict(list)
        for name, when in map(str.split, text.splitlines()):
            at[name].append(float(when))
        epochs = range(1, 2 * rounds, 2)
        paused_s = [min(at[f"began{epoch + 1}"]) - max(at[f"ended{epoch}"]) for epoch in epochs]
        plain_s = [max(at[f"written{epoch}"]) - min(at[f"began{epoch}"]) for epoch in epochs]
        show_ratios(figures, "graph, a snapshot on disk over a plain write", paused_s, plain_s, 1.2)

        store, array = CheckpointStore(f"{folder}/saved", "large"), np.ones(size << 20, np.uint8)
        manifest = store.survey().complete[0]
        path = f"{store.path}/{manifest.name}/task-0"

        def restore():
            with store.open_task(manifest, 0) as reader:
                reader.fill([array.data])

        def plain():
            with open(path, "rb", buffering=0) as file:
                file.readinto(array)

        restored_s, plain_s = zip(*[(read_s(path, restore), read_s(path, plain)) for _ in range(rounds)], strict=True)
        show_ratios(figures, "graph, a restore from disk over a plain read", restored_s, plain_s, 1.3)


def scales(figures):
    for (way, kind), by_size in SCALES.items():
        if len(by_size) == 2:
            (short_s, little), (long_s, much) = by_size.values()
            show(figures, f"{way} {kind}, ten times: pause", long_s / short_s, 12, f"{short_s:.3f} s, {long_s:.3f} s")
            show(figures, f"{way} {kind}, ten times: memory", much / little, 12, f"{much / MIB:.0f} MiB more")


def chosen(*choices):
    return [one for one in choices if str(getattr(one, "__name__", one)) in sys.argv] or choices


def main():
    figures = {}
    for part in chosen(graphs, disk, checkpoint, ranks, recovery, objects, run):
        if part in (graphs, disk, objects):
            part(figures)
            continue
        for kind in chosen("numpy", "torch"):
            for size in chosen(100, 1000):
                part(figures, kind, size)
    scales(figures)
    report(figures)


if __name__ == "__main__":
    main()

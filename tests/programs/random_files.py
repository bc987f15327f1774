"""Change files at random, with boundaries, kills, and kills during an undo. Print each seed whose tree comes out wrong.

Each life of a job is a forked process that takes the place of a rank. Its snapshots are a pickle outside of its files.
"""

import ctypes
import gc
import mmap
import os
import pickle
import random
import shutil
import sys
import traceback
from contextlib import suppress
from pathlib import Path

from taskgraph import trace
from taskgraph.config import Config
from taskgraph.loops.outputs import trimming
from taskgraph.loops.outputs.restore import OutputFiles
from taskgraph.loops.outputs.start import ProgramStart
from taskgraph.notices import say
from taskgraph.state.outputs import file_events
from taskgraph.state.outputs.scope import HOME

STEPS, KILLED = 30, 9
NAMES = ["a", "b c", "d/e", "d/f;\n%", "g/e", "g/h"]
IS_PRELOADED = "libjournal" in os.environ.get("LD_PRELOAD", "")
libc = ctypes.CDLL(None)
libc.fopen.restype = ctypes.c_void_p


def data(rng):
    return rng.randbytes(rng.choice([1, 10, 5000, 20000]))


def write(rng, path, mode):
    with open(path, mode) as file:
        if mode == "r+b":
            file.seek(rng.randrange(12000))
        file.write(data(rng))


def write_in_c(rng, path, mode):
    if stream := ctypes.c_void_p(libc.fopen(os.fsencode(path), mode)):
        libc.fseek(stream, rng.randrange(6000), os.SEEK_SET)
        libc.fwrite(content := data(rng), 1, len(content), stream)
        libc.fclose(stream)


def write_in_memory(rng, path):
    with open(path, "r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
        memory[rng.randrange(len(memory))] = rng.randrange(256)


def replace(rng, path):
    write(rng, f"{path}.new", "wb")
    os.replace(f"{path}.new", path)


CHANGES = [
    lambda rng, path: write(rng, path, "wb"),
    lambda rng, path: write(rng, path, "ab"),
    lambda rng, path: write(rng, path, "ab"),
    lambda rng, path: write(rng, path, "r+b"),
    lambda rng, path: os.truncate(path, 1 + rng.randrange(9000)),
    lambda rng, path: os.remove(path),
    lambda rng, path: os.rename(path, rng.choice(NAMES)),
    lambda rng, path: os.makedirs(rng.choice("dg")),
    lambda rng, path: os.makedirs(rng.choice("dg")),
    lambda rng, path: shutil.rmtree(rng.choice("dg")),
    lambda rng, path: os.path.exists((pair := rng.sample("dg", 2))[1]) or os.rename(*pair),
    replace,
    write_in_memory,
    *[lambda rng, path: write_in_c(rng, path, rng.choice([b"w", b"a", b"r+"]))] * IS_PRELOADED,
]


def change(rng):
    with suppress(OSError, ValueError):  # an empty file cannot be mapped
        rng.choice(CHANGES)(rng, rng.choice(NAMES))


def before_the_loop(seed):
    """Make the same tree whatever is there, as a script does that clears its outputs."""
    for name in (*NAMES[:2], *"dg"):
        shutil.rmtree(name) if os.path.isdir(name) else Path(name).unlink(missing_ok=True)
    held = open("held", "w+b" if seed % 2 else "wb")  # noqa: SIM115
    held.write(random.Random(seed).randbytes(2 << 20 if seed % 5 == 0 else 100))
    return held


def step(seed, number, held, die=lambda: None):
    rng = random.Random(f"{seed} {number}")
    for _ in range(rng.randrange(5)):
        change(rng)
        die()
    if seed % 2 and rng.random() < 0.3:
        held.seek(rng.randrange(100))
    held.write(data(rng))


def live(seed, life, store):
    fate = random.Random(f"{seed} life {life}")

    def die(chance=0.04):
        if life < 8 and fate.random() < chance:
            os._exit(KILLED)

    trace.hook = lambda point, subject: die(0.05)
    program = ProgramStart()
    program.listen()
    file_events.listeners[:] = [program.hear]
    files = OutputFiles(program)
    held = before_the_loop(seed)
    states = pickle.loads(store.read_bytes()) if store.exists() else []
    die(0.2 * bool(states))
    files.configure(Config(name="job", num_tasks=1, supervised=f"0:{13 * '0'}:/nowhere", strict=False))
    files.begin_loop()
    files.start(lambda place, number: number, resumes=bool(states))

    def save():
        store.with_suffix(".next").write_bytes(pickle.dumps(states))
        store.with_suffix(".next").replace(store)

    first = 0
    if states:
        del states[max(1, len(states) - fate.randrange(3)) :]  # the newest snapshots may not be complete everywhere
        save()
        first, mark, contents = states[-1]
        say(*files.restore(mark, contents, lambda place, number: number, is_edited=False))
    for number in range(first, STEPS):
        if not states or (number > first and fate.random() < 0.4):
            files.flush()
            contents, mark = files.contents(), files.advance(number)
            if files._leader is not None:
                files._leader.trimmer.join()
            die(0.04 * bool(states))
            states[:] = [*states[-6:], (number, mark, contents)]  # a journal does not reach back to older ones
            save()
        step(seed, number, held, die)
    held.close()
    files.finish()


def tree(root):
    paths = (path for path in root.rglob("*") if HOME not in path.parts)
    return {str(path.relative_to(root)): path.is_dir() or path.read_bytes() for path in paths}


def is_right(seed, home):
    for name in ("plain", "killed"):
        (home / name).mkdir(parents=True)
    os.chdir(home / "plain")
    with before_the_loop(seed) as held:
        for number in range(STEPS):
            step(seed, number, held)
    os.chdir(home / "killed")
    for life in range(9):
        if not os.fork():
            try:
                live(seed, life, home / "states")
            except BaseException:
                traceback.print_exc()
                os._exit(1)
            os._exit(0)
        if (status := os.waitstatus_to_exitcode(os.wait()[1])) != KILLED:
            break
    return status == 0 and tree(home / "plain") == tree(home / "killed")


if __name__ == "__main__":
    trimming.WORK_PER_COST = 0
    gc.freeze()  # each life looks through all objects for open files
    scratch = Path(os.environ["TMPDIR"]).resolve()
    for seed in range(int(sys.argv[1]), int(sys.argv[2])):
        if is_right(seed, scratch / str(seed)):
            shutil.rmtree(scratch / str(seed))
        else:
            print(seed, flush=True)

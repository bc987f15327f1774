"""A script with `tg.steps` that changes files in every way that the journal records. It runs under `taskgraph run`."""

import ctypes
import os
import time
from pathlib import Path

import numpy as np
from sample import reached, report

import taskgraph as tg

libc = ctypes.CDLL(None)
libc.fopen.restype = ctypes.c_void_p


def append_from_c(path, text):
    stream = ctypes.c_void_p(libc.fopen(path.encode(), b"a"))
    libc.fputs(text.encode(), stream)
    libc.fclose(stream)


def change_files(step, total):
    print(step, total, file=log, flush=True)
    append_from_c("out/from c.txt", f"{step} {total}\n")
    with open("out/table.bin", "r+b") as table:  # each step depends on the old content, so an undo has to be exact
        table.seek(8 * (step % 3))
        old = int.from_bytes(table.read(8), "little")
        table.seek(8 * (step % 3))
        table.write((old + total).to_bytes(8, "little"))
    with open("out/latest.tmp", "x") as latest:
        latest.write(f"{Path('out/latest.txt').read_text()} {total}")
    os.replace("out/latest.tmp", "out/latest.txt")
    Path("out/summary.txt").write_text(f"{Path('out/summary.txt').read_text()} {step}")
    os.mkdir(f"out/frame-{step}.tmp")
    Path(f"out/frame-{step}.tmp/data").write_text(str(total))
    os.rename(f"out/frame-{step}.tmp", f"out/frame-{step}")
    os.symlink(f"frame-{step}", f"out/link-{step}")
    if step >= 2:
        os.remove(f"out/link-{step - 2}")
        os.remove(f"out/frame-{step - 2}/data")
        os.rmdir(f"out/frame-{step - 2}")


def content_of(path):
    if path.is_symlink():
        return os.readlink(path)
    return path.read_bytes() if path.is_file() else None


rng, total = np.random.default_rng(1), 0
os.makedirs("out", exist_ok=True)
log = open("out/log.txt", "w")
for step in tg.steps(10):
    reached(0, step)
    if step == 0:
        Path("out/table.bin").write_bytes(bytes(24))
        Path("out/latest.txt").write_text("latest")
        Path("out/summary.txt").write_text("summary")
    total += int(rng.integers(100))
    change_files(step, total)
    if os.environ.get("DIE_AT") == str(step):
        os.kill(os.getpid(), 9)  # SIGKILL: the journal alone knows what this step has done
    time.sleep(0.3)  # so that the ranks meet before each step
log.close()
report([(str(path), content_of(path)) for path in sorted(Path("out").rglob("*"))])

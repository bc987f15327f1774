"""The trainer reuses the memory of one step in the next, unless that is unsafe or unwanted."""

import os
import platform
import subprocess
import sys

import pytest

from taskgraph.training.heap import is_tuned_by_user

pytestmark = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc's malloc is tuned")

# The settings of malloc belong to the process, so each case needs its own.
PROGRAM = """
import sys

import psutil
import torch

import taskgraph as tg
from taskgraph.training import heap

def is_kept():
    size = 64 << 20 << len(kept)  # larger than any gap that the earlier blocks have left
    block = torch.ones(size, dtype=torch.uint8)
    before = psutil.Process().memory_info().rss
    del block
    return psutil.Process().memory_info().rss > before - size // 2

def after_step(trainer):
    kept.append(is_kept())
    if trainer.step == 2 and "scarce" in sys.argv:
        heap.available_memory, heap._CHECK_S = lambda: 0, 0

kept, model = tg.scratch([]), torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loss = lambda model, batch: model(batch).mean()
trainer = tg.Trainer(model, optimizer, torch.ones(8, 4), loss, batch_size=2, tasks=1, steps=3, after_step=after_step)
before = psutil.Process().memory_info().rss
assert trainer.start() == 0
assert psutil.Process().memory_info().rss < before + (200 << 20)
print(kept, is_kept())
"""


@pytest.mark.soak
@pytest.mark.torch
@pytest.mark.parametrize(
    ("arguments", "environ", "kept_in_steps"),
    [
        ([], {}, [False, True, True]),
        (["scarce"], {}, [False, True, False]),
        ([], {"MALLOC_MMAP_THRESHOLD_": "33554432", "MALLOC_TRIM_THRESHOLD_": "67108864"}, [False, False, False]),
    ],
    ids=["by default", "until memory is scarce", "not against the user's settings"],
)
def test_freed_memory_is_kept_from_the_second_step_until_the_end(tmp_path, arguments, environ, kept_in_steps):
    (tmp_path / "train.py").write_text(PROGRAM)
    command = [sys.executable, "train.py", *arguments]
    done = subprocess.run(command, cwd=tmp_path, env=os.environ | environ, capture_output=True, text=True, timeout=120)
    assert done.stdout == f"{kept_in_steps} False\n", done.stderr


@pytest.mark.parametrize(
    ("environ", "is_tuned"),
    [
        ({"MALLOC_TRIM_THRESHOLD_": "0"}, True),
        ({"GLIBC_TUNABLES": "glibc.malloc.check=1:glibc.malloc.mmap_threshold=4096"}, True),
        ({"MALLOC_ARENA_MAX": "2", "GLIBC_TUNABLES": "glibc.pthread.rseq=0"}, False),
    ],
)
def test_only_the_parameters_that_the_trainer_would_change_count_as_tuning(environ, is_tuned):
    assert is_tuned_by_user(environ) == is_tuned

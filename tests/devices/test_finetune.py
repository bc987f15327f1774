"""The example with distilgpt2, FSDP2 and workers. It downloads the model."""

from __future__ import annotations

import importlib.util
import re
import signal
from pathlib import Path

import pytest

import taskgraph as tg
from tests.helpers.scripts import start

EXAMPLE = Path(__file__).parents[2] / "examples" / "steps" / "finetune.py"


@pytest.mark.soak
@pytest.mark.timeout(1200)
@pytest.mark.skipif(not importlib.util.find_spec("transformers"), reason="transformers is missing: make training-test")
def test_distilgpt2_has_the_same_bits_after_a_kill_and_a_stop(tmp_path):
    def train(*, stops=False, **options):
        with start(EXAMPLE, 6, cwd=tmp_path, flags=["--torch"], env={"TMPDIR": str(tmp_path)}, **options) as job:
            if stops:
                job.wait_for_line("goes on at", 400)
                job.kill(signal.SIGUSR1)
            return job.finish(400)

    plain = train()
    assert plain.status == 0, plain.stderr
    stopped = train(checkpoint="saved", max_lost_s=1, faults="kill rank=1 step=2", stops=True)
    assert stopped.status == 75, stopped.stderr
    assert re.search("goes on at step [12]", stopped.stderr), stopped.stderr
    assert "NOT PROTECTED" not in stopped.stderr, stopped.stderr
    assert tg.load_checkpoint(tmp_path / "saved")[0]["model.transformer.wte.weight"].shape == (50257, 768)
    done = train(checkpoint="saved")
    assert re.search("goes on at step [1-5]", done.stderr), done.stderr
    assert (done.status, done.stdout) == (0, plain.stdout), done.stderr

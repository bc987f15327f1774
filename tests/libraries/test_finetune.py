"""The example that fine-tunes distilgpt2 with `tg.Trainer`. It downloads the model, and takes a few minutes."""

import hashlib
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from taskgraph.core.protocol.ending import STOPPED_EARLY

transformers = pytest.importorskip("transformers")
pytestmark = pytest.mark.timeout(1200)

EXAMPLE = Path(__file__).parents[2] / "examples" / "training" / "finetune.py"
ARGS = ["--steps", "6"]
LIMIT_S = 400


def results(folder):
    weights = hashlib.sha256((folder / "tuned" / "model.safetensors").read_bytes()).hexdigest()
    return weights, (folder / "losses.csv").read_text()


def load(folder):
    model, found = transformers.AutoModelForCausalLM.from_pretrained(folder, output_loading_info=True)
    assert not any(found.values())
    return model


@pytest.fixture(autouse=True)
def cache_of_torch(monkeypatch, tmp_path):
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(tmp_path))  # or it counts as left behind by the job


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    folder = tmp_path_factory.mktemp("alone")
    subprocess.run([sys.executable, EXAMPLE, *ARGS], cwd=folder, check=True, timeout=LIMIT_S)
    return folder


def test_a_kill_on_three_ranks_changes_no_bit(alone, mpirun, tmp_path):
    env = {"TASKGRAPH_FAULTS": "kill rank=0 epoch=3"}
    done = mpirun.run(EXAMPLE, ranks=3, args=ARGS, env=env, cwd=tmp_path, ulfm=True, timeout_s=LIMIT_S)
    assert done.status == 0, done
    assert "1 failure survived" in done.stderr
    assert "NOT PROTECTED" not in done.stderr
    assert results(tmp_path) == results(alone)


def test_a_stopped_run_can_be_exported_and_resumes_on_other_ranks(alone, mpirun, tmp_path):
    options = {"args": ARGS, "cwd": tmp_path, "env": {"TASKGRAPH_CHECKPOINT": "saved", "TASKGRAPH_PROGRESS": "lines"}}
    with mpirun.start(EXAMPLE, ranks=2, **options) as job:
        job.wait_for_line(r"\bloss \d", LIMIT_S)
        job.kill(signal.SIGUSR1)
        stopped = job.finish(LIMIT_S)
    assert stopped.status == STOPPED_EARLY, stopped

    export = ["taskgraph", "checkpoint", "export", "saved", "model.safetensors", "training.model"]
    subprocess.run(export, cwd=tmp_path, check=True, timeout=LIMIT_S)
    shutil.copy(alone / "tuned" / "config.json", tmp_path)
    early, final, initial = (load(one).lm_head.weight for one in (tmp_path, alone / "tuned", "distilbert/distilgpt2"))
    assert 0 < (early - final).norm() < (initial - final).norm()

    done = mpirun.run(EXAMPLE, ranks=3, timeout_s=LIMIT_S, **options)
    assert done.status == 0, done
    assert "from checkpoint" in done.stderr
    assert results(tmp_path) == results(alone)

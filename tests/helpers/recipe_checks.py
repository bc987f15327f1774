"""What every recipe of the trainer has to pass."""

from pathlib import Path

import pytest
import torch

from taskgraph.core.protocol.ending import STOPPED_EARLY
from tests.helpers.recipes import built, digest, stopping_after, trainer_of


@pytest.fixture(autouse=True)
def double_precision():
    torch.set_default_dtype(torch.float64)
    yield
    torch.set_default_dtype(torch.float32)


def files_of_torch(folder):
    """Return variables that keep PyTorch's own temporary files from counting as left behind by a job."""
    return {"TMPDIR" if torch.__version__ < "2.10" else "TORCHINDUCTOR_CACHE_DIR": str(folder)}


def undisturbed(make):
    found = built(make, 0.2)
    assert trainer_of(found).start() == 0
    return digest(found.result)


def check_against_loop(make, tolerance):
    plain = built(make, 0.0)
    plain.loop()
    for shards in True, False:
        ported = built(make, 0.0)
        assert digest(plain.result) != digest(ported.result)
        assert trainer_of(ported, shuffle=False, tasks=ported.most_tasks, shard_optimizer=shards).start() == 0
        torch.testing.assert_close(ported.result.state_dict(), plain.result.state_dict(), rtol=0, atol=tolerance)


def check_resume(make, folder):
    first, second = built(make, 0.2), built(make, 0.2)
    assert trainer_of(first, checkpoint=folder, after_step=stopping_after(7, first)).start() == STOPPED_EARLY
    assert trainer_of(second, checkpoint=folder, after_step=stopping_after(None, second), resume="require").start() == 0
    assert digest(second.result) == undisturbed(make)


def check_kill(mpirun, program, make, folder, every=4):
    env = {"TASKGRAPH_FAULTS": "kill rank=0 epoch=7", "TASKGRAPH_PROTECT_EVERY": str(every)}
    env |= files_of_torch(folder)
    env |= {"PYTHONSAFEPATH": "1", "PYTHONPATH": str(Path(__file__).parents[2])}
    done = mpirun.run(Path(program), ranks=3, args=[make.__name__], env=env, cwd=folder, ulfm=True, timeout_s=240)
    assert done.status == 0, done
    assert "1 failure survived" in done.stderr
    assert done.stdout.split() == [undisturbed(make)] * 2

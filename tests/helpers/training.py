"""Stop a program that trains, let it go on with another number of ranks, and compare it with an undisturbed run."""

from __future__ import annotations

import collections
import json
import re

import numpy as np

from tests.helpers.scripts import run

ENV = {"GLOO_SOCKET_IFNAME": "lo", "MASTER_ADDR": "127.0.0.1", "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
CHANGES = [(2, 3), (4, 2), (2, 1)]


def train(folder, text, *arguments, ranks, status=0, env=None, **options):
    """Run a program in a folder, and return how it has ended."""
    folder.mkdir(exist_ok=True)
    (folder / "script.py").write_text(text)
    done = run(folder / "script.py", *arguments, ranks=ranks, flags=["--torch"], env=ENV | (env or {}), **options)
    assert done.status == status, done
    return done


def numbers_in(done):
    return np.array(json.loads(re.search("RESULT (.*)", done.stdout)[1]))


def samples_in(folder):
    """Return how often the ranks have had each sample in each epoch."""
    lines = [line.split() for path in folder.glob("seen.*") for line in path.read_text().splitlines()]
    return collections.Counter((epoch, number) for epoch, *numbers in lines for number in numbers)


def goes_on(folder, text, *arguments, old, new, expected):
    """Assert that a program ends as the undisturbed run `expected` has, given its numbers and samples."""
    train(folder, text, *arguments, ranks=old, status=75, env={"JOB_STOPS": ""}, checkpoint="saved")
    done = train(folder, text, *arguments, ranks=new, checkpoint="saved", other_ranks=1)
    said = " ".join((done.stderr + done.stdout).split())  # a progress bar may take the messages, and wrap them
    assert re.search("resuming the epoch at batch [1-9]: no samples are repeated, and none are skipped", said), done
    assert "NOT PROTECTED" not in said, done
    np.testing.assert_allclose(numbers_in(done), expected[0], rtol=1e-4, atol=2e-5)
    assert samples_in(folder) == expected[1]
    assert set(expected[1].values()) == {1}
    return done

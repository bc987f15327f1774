"""Libraries give the same result with a pool as without one, also after a resume."""

from importlib.util import find_spec

import pytest

from tests.helpers.pooled import WORKLOADS, alone, reuse_in

CLIENTS = WORKLOADS.with_name("pool_clients.py")


@pytest.mark.parametrize("library", ["pymoo", "dynesty", "optuna", "mne", "dask"])
def test_a_library_takes_the_pool_as_it_is(mpirun, tmp_path, library):
    if find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
    plain = alone(tmp_path, CLIENTS, library, "plain")
    assert plain.returncode == 0, plain.stderr
    failed = mpirun.run(CLIENTS, ranks=2, args=[library, "fail"], cwd=tmp_path, timeout_s=200)
    assert (failed.status, failed.stdout) == (1, plain.stdout), failed
    assert "submitted no calls" not in failed.stderr and "random numbers" not in failed.stderr, failed
    resumed = mpirun.run(CLIENTS, ranks=3, args=[library], cwd=tmp_path, timeout_s=200)
    assert (resumed.status, resumed.stdout) == (0, plain.stdout), resumed
    if library not in ("mne", "dask"):  # their calls have a file for the progress, and random names
        reused, recorded = reuse_in(resumed.stderr)
        assert reused == recorded > 0, resumed

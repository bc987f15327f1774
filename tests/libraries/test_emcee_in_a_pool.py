"""emcee gives the same chain in a pool as with the built-in map."""

import pytest

from tests.helpers.pooled import assert_resumes_on_more_ranks, assert_survives_kills

pytest.importorskip("emcee")


def test_emcee_survives_the_deaths_of_a_worker_and_of_main(mpirun, tmp_path):
    assert_survives_kills(mpirun, tmp_path, "emcee")


def test_emcee_resumes_on_more_ranks(mpirun, tmp_path):
    assert_resumes_on_more_ranks(mpirun, tmp_path, "emcee")

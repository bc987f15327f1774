"""`make test` and `make test-rest` divide the tests by what their code uses."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.helpers import scripts


def markers_of(request):
    return {marker.name for marker in request.node.iter_markers()} & {"processes", "quick", "torch"}


def start_python():
    return subprocess.run([sys.executable, "-c", ""], timeout=60).returncode


def test_a_test_within_this_process_is_quick(request):
    assert markers_of(request) == {"quick"}


def test_a_process_is_seen_through_a_helper(request):
    assert start_python() == 0
    assert markers_of(request) == {"processes"}


def test_a_process_is_seen_through_a_module_of_the_tests(request):
    assert callable(scripts.survives)
    assert markers_of(request) == {"processes"}


def test_a_process_is_seen_through_a_fixture(request, mpirun):
    assert markers_of(request) == {"processes"}


def test_an_import_of_pytorch_is_seen_within_a_test(request):
    def unused():
        import torch

        return torch

    assert markers_of(request) == {"torch"}


@pytest.mark.essential(1)
@pytest.mark.parametrize("expected", [{"processes"}, {"processes", "quick"}])
def test_an_essential_case_is_quick_although_it_starts_a_process(request, mpirun, expected):
    assert markers_of(request) == expected


@pytest.mark.slow
def test_a_slow_test_is_not_quick(request):
    assert markers_of(request) == set()

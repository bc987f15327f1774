"""Each difference between hosts comes with the setting that removes it."""

from taskgraph.core.protocol.numerics import Library, Numerics, differences


def compared(one, other):
    return differences({"on a": Numerics(1, (one,)), "on b": Numerics(1, (other,))}, thread_setting="threads")


def test_a_library_that_only_one_host_has_loaded_is_no_difference():
    assert compared(Library("mkl", "1"), Library("torch", "2")) == []


def test_versions_follow_the_first_host():
    assert compared(Library("mkl", "1"), Library("mkl", "2")) == ["mkl has version 1 on a, but 2 on b (install 1)"]


def test_the_kernel_of_the_oldest_cpu_is_selected():
    new, old = Library("blas", "1", ("New",), "CORE"), Library("blas", "1", ("Old",), "CORE", age=1)
    assert "set CORE=Old " in compared(new, old)[0]
    assert "set CORE=Old " in compared(old, new)[0]


def test_the_features_that_some_host_lacks_are_disabled():
    one, other = (Library("numpy", "2", tuple(features), "OFF", "disables") for features in ("AB", "AC"))
    assert "set OFF=B,C " in compared(one, other)[0]

"""How two runs are compared, and what is said of what differs."""

from __future__ import annotations

import io
import pickle
import re

import numpy as np
import pytest

from taskgraph.core.tasks.canonical import leaves
from taskgraph.errors import UsageError
from taskgraph.testing.differences import Differences, in_file, in_printed, in_values
from taskgraph.testing.outputs import Outputs

NAN = np.array([0.0, np.nan, -0.0])


@pytest.mark.parametrize(
    ("one", "other", "said"),
    [
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}, None),
        (NAN, NAN.copy(), None),
        (NAN, abs(NAN), "x[2] is -0.0 without failures, 0.0 with them (1 of 3 elements differ)"),
        (np.array(1), np.array(2), "x is 1 without failures, 2 with them"),
        (np.eye(2), np.ones((2, 2)), "x[0, 1] is 0.0 without failures, 1.0 with them (2 of 4 elements differ)"),
        (np.zeros(2), np.zeros(3), "x is float64 of shape (2,) without failures, float64 of shape (3,) with them"),
        ({"a": [1, 2]}, {"a": [1, 3]}, "x['a'][1] is 2 without failures, 3 with them"),
        ({"a": 1}, {"a": 1, "b": 2}, "x['b'] is 2 with failures, and missing without them"),
        ([1, 2], [1], "x[1] is 2 without failures, and missing with them"),
        ({"a"}, {"b"}, "x{'a'} is True without failures, and missing with them"),
        ([], (), "x is list of 0 without failures, tuple of 0 with them"),
    ],
)
def test_the_first_value_that_differs_is_named(one, other, said):
    assert in_values(leaves(one, "x"), leaves(other, "x")) == said


def test_printed_lines_may_come_in_any_order_and_again_but_none_may_miss():
    assert in_printed("a\nb\nb\n", "b\ntaskgraph: rank 1 lost\n\nb\na\n") == Differences()
    assert in_printed("a\nb\n", "a\nb\nb\n").remarks == ("printed again: 'b'",)
    assert in_printed("a\nb\nb\n", "a\nb\n").wrong == ("printed lines differ:\n  - b",)
    assert in_printed("a 1 s\n", "a 2 s\n", [re.compile(r"\d s")]) == Differences()


def test_what_the_launcher_of_mpich_prints_after_a_kill_is_not_of_the_program():
    banner = (
        "\n=====\n=   BAD TERMINATION OF ONE OF YOUR APPLICATION PROCESSES\n=   EXIT CODE: 9\n=====\n"
        "YOUR APPLICATION TERMINATED WITH THE EXIT STRING: Killed (signal 9)\n"
        "This typically refers to a problem with your application.\nPlease see the FAQ page for debugging suggestions\n"
    )
    assert in_printed("=====\na\nb\n", f"=====\na\n{banner}b\n") == Differences()


@pytest.mark.parametrize(
    ("found", "wrong"),
    [
        ("a\nb\na\nc\n", None),
        ("a\nb\nb\na\nc\n", None),
        ("a\nb\na\nb\na\nc\n", None),  # what came after a snapshot, again
        ("a\na\nb\nc\n", "  - a\n  + c"),
        ("a\nb\na\n", "  - c\n  + (the end)"),
        ("a\nb\na\nc\nd\n", "  - (the end)\n  + d"),
    ],
)
def test_lines_of_a_file_have_an_order_and_may_come_again(found, wrong):
    differences = in_file("log", b"a\nb\na\nc\n", found.encode())
    assert differences.wrong == (() if wrong is None else differences.wrong)
    assert (wrong or "") in "".join(differences.wrong)


def _archive(x):
    file = io.BytesIO()
    np.savez_compressed(file, x=x)
    return file.getvalue()


def test_a_binary_file_is_compared_by_its_values():
    (wrong,) = in_file("out.npz", _archive(np.zeros(3)), _archive(np.eye(3)[1])).wrong
    assert wrong == "out.npz['x'][1] is 0.0 without failures, 1.0 with them (1 of 3 elements differ)"
    words = [pickle.dumps(dict.fromkeys(some)) for some in ("ab", "ba")]
    assert in_file("out.pickle", *words) == Differences()
    strange = [b"\x80\x04\x8c\x06nosuch\x8c\x01" + name + b"\x93." for name in (b"x", b"y")]
    assert (
        "out.pickle differs, but its values cannot be compared: it cannot be loaded"
        in in_file("out.pickle", *strange).remarks[0]
    )


def test_what_lay_there_before_is_put_back(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "old.csv").write_text("mine")
    (tmp_path / "kept").mkdir()
    with Outputs(["out", "frame-*.npy"]) as outputs:
        assert outputs.take(tmp_path / "kept") == {}
        for name in ("out/new.csv", "out/old.csv", "frame-1.npy"):
            (tmp_path / name).write_text("of a run")
        taken = outputs.take(tmp_path / "kept")
        assert sorted(taken) == ["frame-1.npy", "out/new.csv", "out/old.csv"]
        assert {path.read_text() for path in taken.values()} == {"of a run"}
        (tmp_path / "out" / "new.csv").write_text("of a run that was interrupted")
    assert [path.name for path in (tmp_path / "out").iterdir()] == ["old.csv"]
    assert (tmp_path / "out" / "old.csv").read_text() == "mine"


def test_the_directory_of_the_driver_is_no_output():
    with pytest.raises(UsageError, match="is the driver's working directory"):
        Outputs(["."])


@pytest.mark.parametrize(("factor", "is_rounding"), [(1 + 1e-14, True), (1 + 1e-9, False)])
def test_a_tiny_difference_of_arrays_is_called_rounding(factor, is_rounding):
    said = in_values([("u", np.ones(500))], [("u", np.full(500, factor))])
    assert said.endswith("its samples differ by 1e-14 of their size, which suggests rounding") == is_rounding

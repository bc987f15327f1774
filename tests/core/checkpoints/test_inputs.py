"""What a driver says its results depend on: told apart by value, and named where it differs."""

from __future__ import annotations

import argparse
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import pytest

import taskgraph as tg
from taskgraph.core.checkpoints.inputs import describe, differences


@dataclass
class Mesh:
    cells: int = 4
    origin: tuple[float, ...] = (0.0, 0.5)
    field: np.ndarray = field(default_factory=lambda: np.arange(3.0))


def test_what_argparse_returns_dicts_and_data_classes_are_described_entry_by_entry():
    options = argparse.Namespace(deck=Path("a/b"), mesh=Mesh(), steps={"dt": 0.1, 3: None})
    found = dict(describe(options))
    array = found.pop("inputs.mesh.field")
    assert array.startswith("float64 (3,) #")
    assert found == {
        "inputs.deck": "a/b",
        "inputs.mesh.cells": "4",
        "inputs.mesh.origin": "(0.0, 0.5)",
        "inputs.steps['dt']": "0.1",
        "inputs.steps[3]": "None",
    }


def test_a_single_value_and_nothing_will_do():
    assert describe("deck 7") == (("inputs", "'deck 7'"),)
    assert describe(None) == ()


def test_differences_are_named():
    before, now = describe({"a": 1, "b": 2, "c": "x" * 1000}), describe({"a": 1.0, "c": "x" * 999 + "y", "d": [1]})
    a, b, c, d = differences(before, now)
    assert a == "inputs['a'] is 1.0 and was 1"
    assert b == "inputs['b'] is not given and was 2"
    assert c.startswith("inputs['c'] is str #")
    assert d == "inputs['d'] is [1] and was not given"
    assert differences(before, before) == []


def test_a_dict_of_very_many_entries_is_described_as_a_whole():
    many = {number: number for number in range(5000)}
    ((path, text),) = describe(many)
    assert path == "inputs"
    assert describe(many | {7: 8}) != ((path, text),)


def test_what_has_no_value_is_refused_where_it_is_given():
    with pytest.raises(tg.UsageError, match=r"inputs\['loss'\] is of type function"):
        tg.Job("job", 1, inputs={"loss": lambda: 0})

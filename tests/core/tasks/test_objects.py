"""Equal objects have equal leaves, whatever they are and however they were turned into bytes."""

from __future__ import annotations

import bz2
import collections
import dataclasses
import datetime
import functools
import gzip
import io
import itertools
import json
import pickle
import random
import subprocess
import sys
import zlib
from decimal import Decimal
from enum import Enum
from pathlib import Path

import joblib
import numpy as np
import pytest
from sklearn.ensemble import RandomForestClassifier

from taskgraph.core.tasks.canonical import digest, digest_of
from taskgraph.core.tasks.objects import Incomparable, apart, leaves_of


class Colour(Enum):
    RED = 1
    BLUE = 2


@dataclasses.dataclass(slots=True)
class Deck:
    steps: int
    more: object = None


class Words(set):
    pass


class Model:
    def __init__(self, *names):
        self.weights = dict.fromkeys(names, 0.5)
        self.names = set(names)


VALUES = (
    *(collections.OrderedDict(a=1, b=2), collections.OrderedDict(b=2, a=1), collections.Counter("a")),
    *(collections.defaultdict(int, a=1), collections.defaultdict(int, a=2), collections.deque([1])),
    *(Path("a"), Path("b"), Decimal("1.0"), range(3), datetime.date(2020, 1, 1), datetime.date(2020, 1, 2)),
    *(Colour.RED, Colour.BLUE, Deck(1), Deck(2), Words("a"), Words("b"), {"a"}, Model("a"), Model("b")),
    *(np.random.default_rng(0), np.random.default_rng(1), random.Random(0), random.Random(1)),
    *(np.sum, np.float64, functools.partial(int, base=2), ..., bytearray(b"a"), b"a"),
)


def test_objects_that_differ_in_anything_have_different_digests():
    digests = [digest(value, "", apart) for value in VALUES]
    equal = [pair for pair in itertools.combinations(range(len(VALUES)), 2) if len({digests[at] for at in pair}) == 1]
    assert [[VALUES[at] for at in pair] for pair in equal] == []


def test_what_was_pickled_is_still_equal():
    again = [pickle.loads(pickle.dumps(value)) for value in VALUES]
    assert [digest(value, "", apart) for value in again] == [digest(value, "", apart) for value in VALUES]


def _numpy(value):
    file = io.BytesIO()
    np.savez(file, **value)
    return file.getvalue()


def _joblib(value):
    file = io.BytesIO()
    joblib.dump(value, file)
    return file.getvalue()


def test_what_was_turned_into_bytes_is_read_whoever_did_it():
    value = {"w": np.arange(3.0), "b": np.zeros(1)}
    ways = [pickle.dumps, _numpy, _joblib, *(
        lambda value, pack=pack: pack(pickle.dumps(value)) for pack in (gzip.compress, zlib.compress, bz2.compress)
    )]  # fmt: skip
    assert {digest_of(leaves_of(way(value), "")) for way in ways} == {digest(value)}
    assert leaves_of(json.dumps({"step": 4}).encode(), "state")[1] == ("state['step']", 4)
    assert leaves_of(b"4 steps", "state") == [("state", b"4 steps")]


def test_what_another_process_pickled_otherwise_is_the_same():
    program = """if True:
        import pickle, sys
        names = sys.argv[1:]
        sys.stdout.buffer.write(pickle.dumps({"weights": dict.fromkeys(names, 0.5), "names": set(names)}))
    """
    some = [
        subprocess.run(
            [sys.executable, "-c", program, *names], env={"PYTHONHASHSEED": seed}, capture_output=True, check=True
        ).stdout
        for seed, names in (("1", "abcdef"), ("2", "fedcba"))
    ]
    assert some[0] != some[1]
    assert leaves_of(some[0], "model") == leaves_of(some[1], "model")


def test_a_forest_is_the_same_after_it_was_loaded():
    x = np.random.default_rng(0).normal(size=(50, 4))
    data = pickle.dumps(RandomForestClassifier(3, random_state=0).fit(x, x[:, 0] > 0))
    again = pickle.dumps(pickle.loads(data))
    assert digest_of(leaves_of(again, "forest")) == digest_of(leaves_of(data, "forest"))
    other = pickle.dumps(RandomForestClassifier(3, random_state=1).fit(x, x[:, 0] > 0))
    assert digest_of(leaves_of(other, "forest")) != digest_of(leaves_of(data, "forest"))


def test_what_cannot_be_compared_says_so():
    with pytest.raises(Incomparable, match="cannot be loaded here: ModuleNotFoundError: No module named 'nosuch'"):
        leaves_of(b"\x80\x04\x8c\x06nosuch\x8c\x01x\x93.", "model")
    with pytest.raises(Incomparable, match="too deep"):
        leaves_of(b"[" * 100_000, "model")

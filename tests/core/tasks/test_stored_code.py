"""Stored code is compiled again under another Python, or refused. Its bytecode never runs there."""

import argparse
import marshal
import pickle
import types
from pathlib import Path

import cloudpickle
import pytest

from taskgraph.core.tasks import on_commit, stored_code
from taskgraph.core.tasks.stored_code import ForeignCode, writer_of
from taskgraph.core.tasks.syntax import PYTHON
from taskgraph.pools.pickling import ResultPickler, load_result
from taskgraph.state.saving.pickling import dumps, loads

BYTECODE = {
    "3.11": "97007401000000000000000000007c00a6010000ab01000000000000000064017a0000005300",
    "3.12": "9700740100000000000000007c00ab0100000000000064017a0000005300",
    "3.13": "95005b0100000000000000005500350100000000000053012d0000002400",
    "3.14": "80005c010000000000000000560034010000000000005e012c00000000000000000000002300",
    "3.15": "800000005b010000000000000000550032010000000000005d012a00000000000000000000002100",
}
"""Of ``lambda x: abs(x) + 1``."""
FOREIGN = [(python, bytes.fromhex(text)) for python, text in BYTECODE.items() if python != PYTHON]
PICKLERS = {
    "state": (dumps, loads),
    "on_commit": (lambda value: on_commit.pickled_for(None, value), lambda data: on_commit.unpickled_for(None, data)),
    "pool": (lambda value: ResultPickler([]).dumps(value), lambda data: load_result(data, [])),
}


def scaler(factor):
    return lambda values: [factor * one for one in values if one not in {3, 4}]


def test_bytecode_shows_which_python_has_compiled_it():
    assert {python: writer_of(bytes.fromhex(text)) for python, text in BYTECODE.items()} == {x: x for x in BYTECODE}


def test_no_code_of_this_python_is_taken_for_foreign():
    todo = [compile(Path(module.__file__).read_text(), "", "exec") for module in (argparse, pickle, types)]
    for code in todo:
        todo += [one for one in code.co_consts if isinstance(one, types.CodeType)]
        assert marshal.loads(marshal.dumps(code.replace(co_name="copy"))).co_code == code.co_code


@pytest.mark.parametrize(("python", "bytecode"), FOREIGN, ids=[python for python, _ in FOREIGN])
def test_no_serializer_makes_code_of_foreign_bytecode(python, bytecode):
    def function(x):
        return abs(abs(abs(x))) + 1

    own = function.__code__.co_code
    for serializer, value in (cloudpickle, function), (marshal, function.__code__):
        data = serializer.dumps(value).replace(own, bytecode.ljust(len(own), b"\0"))
        with pytest.raises(ForeignCode, match=f"saved with Python {python}, and Python {PYTHON} cannot continue it"):
            serializer.loads(data)


@pytest.mark.parametrize(("dump", "load"), PICKLERS.values(), ids=list(PICKLERS))
def test_another_python_compiles_a_closure_from_its_source(monkeypatch, dump, load):
    data = dump(scaler(2))
    monkeypatch.setattr(stored_code, "PYTHON", "3.99")
    data = data.replace(scaler(2).__code__.co_code, bytes(len(scaler(2).__code__.co_code)))
    assert load(data)([1, 2, 3]) == [2, 4]


@pytest.mark.parametrize(("dump", "load"), PICKLERS.values(), ids=list(PICKLERS))
def test_another_python_refuses_code_without_source(monkeypatch, dump, load):
    data = dump(eval("lambda: 1"))
    assert load(data)() == 1
    monkeypatch.setattr(stored_code, "PYTHON", "3.99")
    with pytest.raises(ForeignCode, match=f"<lambda>, whose source .* was saved with Python {PYTHON}"):
        load(data)

"""What Python itself puts into a state does not stop a resume under another version, or is refused truthfully."""

import functools
import itertools
import math
import pickle
from types import SimpleNamespace

import numpy as np
import pytest

from taskgraph.core.tasks.stored_code import SAVED_WITH, ForeignCode
from taskgraph.core.tasks.syntax import PYTHON
from taskgraph.errors import UsageError
from taskgraph.state.finding.walk import Unkeepable
from taskgraph.state.saving import other_python
from taskgraph.state.saving.other_python import comparable, current_path, is_internal, naming_pythons, with_pythons
from taskgraph.state.saving.pickling import loads


@pytest.fixture
def upgraded(monkeypatch):
    monkeypatch.setitem(SAVED_WITH, "Python", "3.10")


class Reduced:
    def __init__(self, *reduction):
        self.reduction = reduction

    def __reduce__(self):
        return self.reduction


OLD_ITERATORS = [
    (Reduced(itertools.cycle, (iter([5]),), ([1, 2], False)), [5, 1, 2, 5, 1]),
    (Reduced(itertools.cycle, (iter([2, 5]),), ([1, 2, 5], True)), [2, 5, 1, 2, 5]),
    (Reduced(itertools.chain, (), (iter([[1], [2]]),)), [1, 2]),
    (Reduced(itertools.chain, (), (iter([[3]]), iter([1, 2]))), [1, 2, 3]),
    (Reduced(itertools.islice, (iter(range(4, 20)), 5, 10, 2), 4), [5, 7, 9]),
    (Reduced(itertools.product, ((1, 2), (3, 4)), (0, 1)), [(2, 3), (2, 4)]),
    (Reduced(itertools.combinations, ((1, 2, 3), 2), (0, 2)), [(2, 3)]),
    (Reduced(itertools.combinations_with_replacement, ((1, 2), 2), (0, 1)), [(2, 2)]),
]
"""As Python 3.11 pickles them, each with its next items."""


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize(("old", "items"), OLD_ITERATORS)
def test_an_iterator_of_an_older_python_goes_on(upgraded, old, items):
    assert list(itertools.islice(loads(pickle.dumps(old)), 5)) == items


def test_only_checksums_that_depend_on_the_python_are_passed_over(monkeypatch):
    variables = {"math": math, "f": functools.partial(np.max), "g": np.mean, "n": 1, "it": itertools.count()}
    variables |= {"holder": SimpleNamespace(module=math, inner=[1]), "plain": {"g": np.mean}}
    paths = ["math", "g", "g.__annotations__", "it", "holder", "n", "f", "holder.inner", "plain", "g.calls"]
    monkeypatch.setitem(SAVED_WITH, "Python", PYTHON)
    assert comparable(paths, variables, ()) == paths
    monkeypatch.setitem(SAVED_WITH, "Python", "3.10")
    assert comparable(paths, variables, ()) == paths[5:]


def test_the_default_factory_of_a_data_class_is_found_under_its_new_name(monkeypatch):
    old = "_dflt_h, a variable around R.__init__, closure n"
    monkeypatch.setitem(SAVED_WITH, "Python", "3.11")
    monkeypatch.setattr(other_python, "PYTHON", "3.11")
    assert current_path(old) == old
    monkeypatch.setattr(other_python, "PYTHON", "3.12")
    assert current_path(old) == "__dataclass_dflt_h__, a variable around R.__init__, closure n"


def test_the_internals_of_python_are_not_reported_as_edits(upgraded):
    assert is_internal("global reprlib.get_ident") and not is_internal("global rate")


def test_the_refusal_of_an_object_names_both_versions(monkeypatch):
    monkeypatch.setitem(SAVED_WITH, "Python", PYTHON)
    assert with_pythons("no") == "no"
    monkeypatch.setitem(SAVED_WITH, "Python", "3.10")
    assert f"This is Python {PYTHON}, and the job was saved with Python 3.10" in with_pythons("no")


@pytest.mark.parametrize("error", [Unkeepable("x", "to blame"), UsageError("to blame"), pickle.UnpicklingError("no")])
def test_a_failed_restore_names_both_versions(upgraded, error):
    def restore(**how):
        with naming_pythons("task 0", **how):
            raise error

    with pytest.raises(ForeignCode, match=f"Python 3.10, and Python {PYTHON} cannot.* with Python 3.10") as refusal:
        restore(is_from_file=True)
    assert "to blame" not in str(refusal.value)
    with pytest.raises(type(error)) as same:
        restore(is_from_file=False)
    assert same.value is error

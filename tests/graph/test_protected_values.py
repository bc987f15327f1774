"""`framework.protect` copies an array, and never changes what any value means."""

from __future__ import annotations

import array
import collections
from fractions import Fraction

import numpy as np
import pytest

import taskgraph as tg
from tests.helpers.graph_programs import Program, wrong_after_kill, wrong_after_resume

pytestmark = pytest.mark.usefixtures("in_own_folder")


def protect(value, **options):
    return tg.Framework(0, 1, True, print).protect("x", value, **options)


@pytest.mark.parametrize("order", ["C", "F"])
def test_an_array_is_copied_in_its_layout_unless_the_program_says_otherwise(order):
    given = np.ones((3, 4), "f4", order)
    kept = protect(given)
    assert not np.shares_memory(kept, given) and (kept.dtype, kept.strides) == (given.dtype, given.strides)
    assert protect(given, copy=False) is given


@pytest.mark.parametrize(
    "value",
    [0, 0.5, True, 1j, Fraction(1, 3), np.float32(1), "text", (1, 2), [], ["a"], [np.ones(2)], {"n": 0}, range(3),
     collections.deque([0.0]), array.array("d", [1]), bytearray(3), np.ma.arange(3)],
    ids=repr,
)  # fmt: skip
def test_any_other_value_comes_back_as_it_is(value):
    assert protect(value) is value


def test_so_does_a_table():
    pandas = pytest.importorskip("pandas")
    assert all(protect(one) is one for one in (pandas.DataFrame({"a": [0.0]}), pandas.Series([0.0])))


@pytest.mark.parametrize("numbers", [[0, 0, 0], [0.5], [[1, 2], [3, 4]], [np.float64(1)]])
def test_only_a_list_of_numbers_is_refused_and_both_remedies_work(numbers):
    with pytest.raises(tg.UsageError, match=r"list of numbers: pass np\.array\(\.\.\., float\) .* or copy=False"):
        protect(numbers)
    assert protect(np.array(numbers, float)).tolist() == numbers and protect(numbers, copy=False) is numbers


def protecting(value, step, top=""):
    return Program(f"self.x = framework.protect('state', {value})", step, top)


PROGRAMS = {
    "integer that gets a fraction": protecting("0", "self.x += 0.25; return self.x"),
    "integer beyond 64 bits": protecting("1", "self.x *= 2**20; return self.x.bit_length()"),
    "earlier values of a number": Program(
        "self.x, self.all = framework.protect('x', 0.0), []",
        "self.x += 1; self.all.append(self.x); return sum(self.all)",
    ),
    "equal numbers": Program(
        "self.a, self.b = framework.protect('first', 0), framework.protect('second', 0)",
        "self.a += 1; self.b += 10; return self.a + 2 * self.b",
    ),
    "fraction": protecting("Fraction(1, 3)", "self.x += 1; return self.x.numerator", "from fractions import Fraction"),
    "tuple": protecting(
        "({}, 5)", "self.x[0][epoch] = 1; self.x = self.x[0], self.x[1] + 1; return len(self.x[0]) * self.x[1]"
    ),
    "empty list": protecting("[]", "self.x += [epoch]; return sum(self.x)"),
    "list of zeros": protecting("[0, 0], copy=False", "self.x[0] += 0.25; return self.x[0]"),
    "deque": protecting("collections.deque([0.0, 0.0], 2)", "self.x.append(epoch); return sum(self.x)"),
    "iterator": protecting("iter(range(99))", "return next(self.x)"),
    "rebound array": protecting("np.zeros(3)", "self.x = self.x + 1; return self.x[0]"),
    "array that is rebound late": protecting(
        "np.zeros(3)", "self.x += 1\nif epoch == LATE: self.x = np.tile(self.x, 2)\nreturn self.x.sum()"
    ),
    "rebound dict": protecting("{}", "self.x = self.x | {epoch: 1}; return len(self.x)"),
    "swapped arrays": Program(
        "self.a, self.b = framework.protect('a', np.ones(3)), framework.protect('b', np.zeros(3))",
        "self.b[:] = self.a * 2 + self.b; self.a, self.b = self.b, self.a; return self.a[0]",
    ),
    "original of the copy": Program(
        "self.x = np.zeros(3); framework.protect('x', self.x)", "self.x += 1; return self.x[0]"
    ),
    "views": Program(
        "self.w = framework.protect('w', np.zeros(4)); self.d = framework.protect('d', {'tail': self.w[2:]})",
        "self.d['tail'] += 1; return self.w.sum()",
    ),
    "shared": protecting("{'w': np.zeros(9000), 'n': 0}, shared=True", "self.x['w'] += 1; return self.x['w'][7]"),
    "save and load": Program(
        "self.n = 0\n"
        "framework.protect('n', save=lambda: b'%d' % self.n, load=lambda data: setattr(self, 'n', int(data)))",
        "self.n += 1; self.other = getattr(self, 'other', 0) + self.n; return self.other",
    ),
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_has_the_result_that_it_has_without_protect(name, caplog):
    assert (PROGRAMS[name].rehearsed(), caplog.messages) == (PROGRAMS[name].plain(), [])


@pytest.mark.slow
def test_so_it_has_after_a_resume(caplog):
    assert (wrong_after_resume(PROGRAMS), caplog.messages) == ([], [])


@pytest.mark.soak
def test_so_it_has_after_a_kill(mpirun):
    assert wrong_after_kill(PROGRAMS, mpirun) == []


@pytest.mark.parametrize(("name", "value"), [("integer that gets a fraction", 1.75), ("empty list", list(range(7)))])
def test_a_checkpoint_shows_the_value_under_both_names(name, value):
    PROGRAMS[name].stop()
    saved = tg.load_checkpoint("saved")[0]
    assert saved["state"] == saved["x"] == value and type(saved["x"]) is type(value)


def test_an_object_that_cannot_be_saved_is_refused_with_the_alternatives():
    with pytest.raises(tg.UsageError, match=r"protect\('state'\) was given a HASH.* tg\.scratch .* save=\.\.\., load="):
        protecting("hashlib.sha256()", "return 0", "import hashlib").run()


def test_the_arrays_of_init_are_not_aligned_more_than_numpy_aligns_them():
    """JAX, for one, shares the memory of an array that begins at a multiple of 64, and copies any other."""
    init = "self.x = [np.ones(size) for size in range(100, 164)]"
    assert not any(Program(init, "return all(one.ctypes.data % 64 == 0 for one in self.x)").run()[0])

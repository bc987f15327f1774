"""Compare a loop over `tg.steps` with a plain one, for iterables that keep the protocol in unusual ways.

Its argument is the number of examples.
"""

import collections
import os
import sys

from hypothesis import given, settings
from hypothesis import strategies as st

import taskgraph as tg
from taskgraph.loops.steps import loop_stride

MOST = 40
WRAPPERS = {
    "none": lambda source: source,
    "enumerate": enumerate,
    "zip": lambda source: zip(source, range(MOST), strict=False),
    "generator": lambda source: (item for item in source),
}


class Lazy(collections.UserDict):
    def values(self):
        raise OSError("these are on a tape")


class Calls:
    """Counts what a loop asks for. It is in a file, since variables are the business of the loop."""

    path = f"calls.{os.getpid()}"

    @classmethod
    def note(cls, letter):
        with open(cls.path, "a") as file:
            file.write(letter)

    @classmethod
    def take(cls):
        cls.note("")
        with open(cls.path, "r+") as file:
            text = file.read()
            file.truncate(0)
        return text


class Counting:
    """An iterator without `__iter__`, which begins again behind its end."""

    def __init__(self, count):
        self.count, self.at = count, 0

    def __next__(self):
        Calls.note("n")
        if self.at == self.count:
            self.at = 0
            raise StopIteration
        self.at += 1
        return [self.at, None, Lazy(at=self.at)][self.at % 3]


class Rewinding(Counting):
    def __iter__(self):
        Calls.note("i")
        self.at = 0
        return self


class Fresh:
    def __init__(self, count):
        self.count = count

    def __iter__(self):
        Calls.note("i")
        return Counting(self.count)


class Yielding(Fresh):
    def __iter__(self):
        Calls.note("i")
        yield from range(self.count)


class Indexed:
    def __init__(self, count):
        self.count = count

    def __getitem__(self, at):
        Calls.note("g")
        return range(self.count)[at]


class Stateful(Rewinding):
    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.at = state["at"]


class Mislength:
    """Has a length that is wrong, or that fails."""

    length = None

    def __len__(self):
        if self.length is None:
            raise NotImplementedError
        return self.length


KINDS = {cls.__name__: cls for cls in (Rewinding, Fresh, Yielding, Indexed, Stateful)}
for name, cls in list(KINDS.items()):
    KINDS[f"Sized{name}"] = globals()[f"Sized{name}"] = type(f"Sized{name}", (cls, Mislength), {})


def make(kind, count, length, wrapper):
    if kind in ("list", "tuple", "str", "dict"):
        return {"list": list, "tuple": tuple, "str": lambda of: "x" * len(of), "dict": dict.fromkeys}[kind](
            range(count)
        )
    source = KINDS[kind](count)
    source.length = length
    return WRAPPERS[wrapper](source)


def change(source, number, growth):
    """Add to a list while it is iterated over, or take from it."""
    if type(source) is list and number <= abs(growth):
        source.append(-number) if growth > 0 else source.pop()


def plain(source, growth):
    seen = []
    for item in source:
        seen.append(repr(item))
        change(source, len(seen), growth)
        if len(seen) == MOST:
            break
    return seen


def protected(source, growth):
    seen = []
    for item in tg.steps(source, scratch=["item"]):
        seen.append(repr(item))
        change(source, len(seen), growth)
        if len(seen) == MOST:
            break
    return seen


@settings(derandomize=True, max_examples=int(sys.argv[1]), deadline=None, database=None)
@given(
    st.sampled_from([*KINDS, "list", "list", "tuple", "str", "dict"]),
    st.integers(0, 25),
    st.none() | st.integers(0, 30),
    st.sampled_from([*WRAPPERS, "none", "none"]),
    st.integers(-3, 8),
    st.sampled_from([1, 2, 4]),
)
def compare(kind, count, length, wrapper, growth, factor):
    loop_stride.GROWTH = factor
    Calls.take()
    expected = plain(make(kind, count, length, wrapper), growth), Calls.take()
    found = protected(make(kind, count, length, wrapper), growth), Calls.take()
    assert found == expected, (found, expected)


compare()
print("equal")

"""The quicker `dataclass` and `NamedTuple` agree with the standard ones."""

from __future__ import annotations

import copy
import dataclasses
import inspect
import itertools
import sys
import typing
from dataclasses import FrozenInstanceError, field, replace
from typing import ClassVar

import pytest

from taskgraph.data_classes import NamedTuple, dataclass

NAMES = "frozen", "slots", "kw_only", "eq"


def empty():
    class Empty:
        pass

    return Empty, {}, {}


def single():
    class Single:
        first: int

    return Single, {"first": 1}, {"first": 2}


def full():
    class Full:
        first: int
        constant: ClassVar[int] = 7
        second: str = "b"
        made: tuple = field(default_factory=tuple)
        hidden: int = field(default=0, repr=False, compare=False)
        named: int = field(default=4, kw_only=True)
        derived: int = field(init=False)
        fixed: int = field(init=False, default=5)
        fresh: frozenset = field(init=False, default_factory=frozenset)

        def __post_init__(self):
            object.__setattr__(self, "derived", 2 * self.first)

    return Full, {"first": 1}, {"made": (3,)}


def with_own_methods():
    class Own:
        first: int

        def __eq__(self, other):
            return True

        def __repr__(self):
            return "own"

    return Own, {"first": 1}, {"first": 2}


def outcome(function, *arguments):
    try:
        return function(*arguments)
    except (TypeError, FrozenInstanceError) as error:
        return type(error), str(error)


def behavior(decorator, make, options):
    cls, arguments, change = make()
    cls = decorator(**options)(cls)
    one, same = cls(**arguments), cls(**arguments)
    other = replace(one, **change)
    return {
        "parameters": [(p.name, p.kind, p.default is p.empty) for p in inspect.signature(cls).parameters.values()],
        "missing": outcome(lambda: repr(cls()) and None),
        "values": [dataclasses.astuple(value) for value in (one, other, copy.deepcopy(other))],
        "repr": [repr(one), repr(other)],
        "equal": [one == same, one == other, one != other, one == dataclasses.astuple(one)],
        "hash": outcome(hash, one) if options["eq"] else outcome(lambda: hash(one) == hash(same)),
        "state": one.__getstate__() if options["slots"] else None,
        "pattern": cls.__match_args__,
        "changes": [[outcome(setattr, one, name, 0), outcome(delattr, one, name)] for name in arguments],
    }


@pytest.mark.parametrize("make", [empty, single, full, with_own_methods])
def test_a_class_behaves_as_with_the_standard_decorator(make):
    for values in itertools.product([False, True], repeat=len(NAMES)):
        options = dict(zip(NAMES, values, strict=True))
        assert behavior(dataclass, make, options) == behavior(dataclasses.dataclass, make, options), options


def test_each_instance_gets_its_own_default_and_may_contain_itself():
    @dataclass
    class Node:
        children: list = field(default_factory=list)

    node = Node()
    node.children.append(node)
    assert not Node().children
    assert repr(node).endswith("Node(children=[...])")


def test_the_state_of_a_release_with_fewer_fields_is_accepted():
    @dataclass(frozen=True, slots=True)
    class Grown:
        old: int
        new: int

    grown = Grown.__new__(Grown)
    grown.__setstate__([1])
    assert grown.old == 1


def named_tuple(base):
    class Pair(base):
        """Two values."""

        first: int
        second: tuple[str, ...] = ()
        CONSTANT = 7

        @property
        def twice(self):
            return 2 * self.first

        def __str__(self):
            return "pair"

    return Pair


def test_a_named_tuple_behaves_like_that_of_typing():
    def facts(cls):
        one = cls(1)
        of_class = cls.__bases__, cls.__module__, cls.__doc__, cls._field_defaults, typing.get_type_hints(cls)
        return of_class, one, repr(one), str(one), one.twice, one.CONSTANT, one._replace(first=2), copy.copy(one)

    assert facts(named_tuple(NamedTuple)) == facts(named_tuple(typing.NamedTuple))


@pytest.mark.skipif(sys.version_info < (3, 14), reason="earlier versions evaluate annotations at once")
def test_a_named_tuple_whose_annotations_are_not_text_is_refused():
    code = compile("class Point(NamedTuple):\n    x: int", "<test>", "exec", dont_inherit=True)
    with pytest.raises(TypeError, match="from __future__ import annotations"):
        exec(code, {"NamedTuple": NamedTuple})

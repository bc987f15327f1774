"""A class with `frozen` behaves like the data class that it stands for."""

import dataclasses
import gc
import pickle
from dataclasses import field

import pytest

from taskgraph.frozen import frozen


def define(decorator):
    @decorator
    class Span:
        start: int
        stop: int = 9
        notes: list = field(default_factory=list, compare=False, repr=False)
        unit: str = field(default="s", init=False)

        def __post_init__(self):
            self.notes.append(self.stop - self.start)

    return Span


@frozen(kw_only=True)
class Named:
    name: str

    def __repr__(self):
        return self.name


@pytest.mark.parametrize(
    "use",
    [
        repr,
        hash,
        dataclasses.asdict,
        lambda span: span.__match_args__,
        lambda span: (span == type(span)(1, notes=[0]), span != type(span)(2), span == (1, 9, "s")),
        lambda span: dataclasses.replace(span, stop=3).notes,
    ],
)
def test_the_first_and_the_second_use_give_what_a_data_class_gives(use):
    ours, standard = define(frozen), define(dataclasses.dataclass(frozen=True, slots=True))
    assert use(ours(1)) == use(ours(1)) == use(standard(1))


def test_a_collection_in_another_thread_does_not_take_the_new_method_away(monkeypatch):
    class Collecting:
        def __init__(self, cls):
            self.namespace = vars(cls)

        def __getitem__(self, name):
            gc.collect()
            return self.namespace[name]

    span = define(frozen)
    monkeypatch.setattr("taskgraph.frozen.vars", Collecting, raising=False)
    assert span(1).stop == 9


def test_keywords_own_methods_and_pickles_work():
    with pytest.raises(TypeError, match="positional"):
        Named("a")
    assert repr(pickle.loads(pickle.dumps(Named(name="a")))) == "a"

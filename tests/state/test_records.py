"""Long containers of records take shortcuts. They still come back as they were, are checked, and can be read."""

from __future__ import annotations

import collections
import copy
import json
import math
import struct
import sys
from dataclasses import dataclass
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import taskgraph as tg
from taskgraph.graph.objects import ObjectState
from taskgraph.state.finding.digest import RecordPrints, fingerprint
from taskgraph.state.finding.walk import Unkeepable
from taskgraph.state.objects.packed import Packed
from taskgraph.state.registry.adapter import libraries
from taskgraph.state.saving.pickling import NO_TASK
from taskgraph.state.saving.table import MOST_NODES, with_table

ODD_NAN = np.float64(struct.unpack("<d", struct.pack("<Q", 0xFFF8_0000_0000_0123))[0])


@dataclass
class Particle:
    mass: object
    position: object


@dataclass(slots=True)
class Slotted:
    value: object


class NoPickle:
    def __reduce__(self):
        raise TypeError("no pickle")


class Pair(NamedTuple):
    left: object
    right: object


def history(length=99):
    return [
        {"step": at, "loss": np.float64(at / 7), "of": (Particle(np.float32(at), np.ones(2)),)} for at in range(length)
    ]


def protected(**objects):
    return ObjectState(NO_TASK, None, objects)


# ---- a restore ----

LEAVES = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.floats(),
    st.text(max_size=3),
    st.binary(max_size=2),
    st.builds(np.float64, st.floats()),
    st.builds(np.float32, st.floats(width=32)),
    st.builds(np.int16, st.integers(-9, 9)),
    st.sampled_from([ODD_NAN, np.True_, np.complex64(1j), np.uint64(2**64 - 1), 1j]),
    st.builds(np.full, st.sampled_from([(), 0, 3, (2, 2), 600]), st.floats(), order=st.sampled_from("CF")),
)
RECORDS = st.recursive(
    LEAVES,
    lambda inner: st.one_of(
        st.lists(inner, max_size=3),
        st.tuples(inner, inner),
        st.dictionaries(st.sampled_from(["a", "ü", 1, 2.5, None, (1, 2)]), inner, max_size=3),
        st.builds(Particle, inner, inner),
        st.builds(Slotted, inner),
        st.builds(Pair, inner, inner),
        st.builds(SimpleNamespace, x=inner),
    ),
    max_leaves=6,
)
HISTORIES = st.lists(st.tuples(RECORDS, st.sampled_from([1, 9, 40])), min_size=1, max_size=4)
"""Records, each with the number of its copies."""


def made(runs):
    return [copy.deepcopy(record) for record, count in runs for _ in range(count)]


def outline(value, seen):
    """Return the types and bits of a value, and which of its mutable parts are the same object."""
    if isinstance(value, np.generic | float):
        return type(value), np.asarray(value).tobytes() if value == value or type(value) is not float else None
    if value is None or isinstance(value, int | str | bytes | complex):
        return type(value), value
    if not isinstance(value, tuple) and id(value) in seen:
        return seen[id(value)]
    if not isinstance(value, tuple):
        seen[id(value)] = len(seen)
    if isinstance(value, np.ndarray):
        return value.dtype, value.shape, value.tobytes("A"), value.flags.owndata
    if isinstance(value, dict):
        return [(key, outline(item, seen)) for key, item in value.items()]
    if isinstance(value, list | tuple | collections.deque):
        return type(value), [outline(item, seen) for item in value]
    return type(value), [outline(getattr(value, name), seen) for name in dir(value) if not name.startswith("_")]


@given(HISTORIES, HISTORIES, st.sampled_from([list, collections.deque]), st.lists(st.integers(0, 200), max_size=3))
def test_records_come_back_with_their_types_bits_and_second_names(first, later, container, chosen):
    state, heir = ({"rows": container(made(first))} for _ in range(2))
    saver, restorer, before = protected(state=state), protected(state=heir), list(heir["rows"])
    state["rows"] += made(later)
    state["new"], state["by index"] = made(later), dict(enumerate(made(later)))
    state["best"] = [rows[at % len(rows)] for at in chosen for rows in (state["rows"], state["new"])]
    state["new"].append(state["new"])

    restorer.restore(saver.take(is_readable=True).frozen(), needs_all=True)
    assert outline(heir, {}) == outline(state, {})
    assert all(
        old is new for old, new in zip(before, heir["rows"], strict=False) if isinstance(old, dict | list | Particle)
    )


NUMBERS = st.floats() | st.integers() | st.sampled_from([-(2**63), 2**63, True, -0.0])
ALIKE = NUMBERS | st.tuples(NUMBERS, NUMBERS) | st.dictionaries(st.sampled_from(["a", "ü"]), NUMBERS)
STRETCHES = st.lists(st.tuples(ALIKE, st.sampled_from([1, 31, 32, 70, 600])), min_size=1, max_size=4)


@given(STRETCHES, st.lists(st.integers(0, 700), max_size=2))
@example([({"a": 1, "ü": 0.5}, 600), ({"ü": 0.5, "a": 1}, 32), ((1, 2.0), 70), (0.5, 70)], [100])
def test_items_that_are_alike_come_back_with_their_types_bits_and_second_names(runs, chosen):
    state, heir = {"rows": []}, {"rows": []}
    saver, restorer = protected(state=state), protected(state=heir)
    state["rows"] += made(runs)
    state["new"] = made(runs)
    state["best"] = [rows[at % len(rows)] for at in chosen for rows in (state["rows"], state["new"])]
    restorer.restore(saver.take(is_readable=True).frozen(), needs_all=True)
    assert outline(heir, {}) == outline(state, {})


def test_such_items_are_stored_as_their_numbers_alone():
    state = {"rows": []}
    saver = protected(state=state)
    state["rows"] += [{"step": at, "loss": at / 7} for at in range(5000)]
    taken = saver.take(is_readable=True)
    assert len(taken.pickled) + len(taken.table) < 1000
    assert bytes(taken.large[0]) == b"".join(struct.pack("<qd", at, at / 7) for at in range(5000))


ROW_EDITS = {
    "none": lambda state: None,
    "a value": lambda state: state["rows"][7].update(loss=math.nan, best=state["rows"][50]),
    "an object as a key": lambda state: state["rows"][7].update({Pair(1, 2): 3}),
    "a new row": lambda state: state["rows"].append({"of": state["rows"]}),
    "a shift": lambda state: state["rows"].pop(0),
    "a cut": lambda state: state["rows"].__delitem__(slice(60, None)),
    "a replacement": lambda state: state["rows"].__setitem__(3, {"step": -1}),
    "a second list": lambda state: state.update(copy=state["rows"][::-1]),
    "an array": lambda state: state["u"].fill(1),
}


@given(st.lists(st.sampled_from(list(ROW_EDITS)), max_size=4), st.booleans())
def test_rows_from_before_the_loop_are_restored_in_place_whatever_became_of_their_list(edits, is_readable):
    def start():
        rows, u = [{"step": at, "loss": at / 7, "phase": f"p{at % 3}"} for at in range(99)], np.zeros(3)
        rows[40], rows[41]["u"] = "no row", u
        return {"rows": rows, "u": u, "again": [rows[80], rows[3]]}

    state, heir = start(), start()
    saver, restorer = protected(state=state), protected(state=heir)
    firsts = list(zip(state["rows"], heir["rows"], strict=True))
    for edit in edits:
        ROW_EDITS[edit](state)
    restorer.restore(saver.take(is_readable=is_readable).frozen(), needs_all=True)
    assert outline([heir, [one for _, one in firsts]], {}) == outline([state, [one for one, _ in firsts]], {})


@dataclass(unsafe_hash=True)
class Key:
    number: int = 0


def test_such_a_row_keeps_keys_that_are_equal_until_they_are_restored():
    state, heir = ({"rows": [{"step": at} for at in range(99)], "keys": [Key(), Key()]} for _ in range(2))
    saver, restorer = protected(state=state), protected(state=heir)
    state["keys"][1].number = 1
    state["rows"][7].update(zip(state["keys"], "ab", strict=True))
    restorer.restore(saver.take().frozen(), needs_all=True)
    assert heir["rows"][7] == {"step": 7, Key(0): "a", Key(1): "b"}


def test_such_rows_are_stored_as_their_numbers_alone():
    taken = protected(rows=[{"step": at, "loss": at / 7} for at in range(5000)]).take()
    assert len(taken.pickled) < 1000 and taken.nbytes < 5000 * 16 + 1000


def test_such_a_row_is_named_if_it_cannot_be_saved():
    rows = [{"step": at} for at in range(99)]
    saver = protected(rows=rows)
    rows[70]["items"] = NoPickle()
    with pytest.raises(Unkeepable, match=r"rows\[70\]"):
        saver.take()


@settings(max_examples=15)
@given(STRETCHES)
@example([({"a": 1, "ü": 0.5}, 600), (None, 1), ((1, 2.0), 70), (0.5, 70)])
def test_other_programs_read_such_items(tmp_path_factory, runs):
    class Keeper(tg.Task):
        def set_epoch(self, ctx, epoch):
            self.rows = [None, *made(runs)]

    job = tg.Job("rows", 1, epochs=1, checkpoint=(place := tmp_path_factory.mktemp("saved")))
    job.set_task_builder(lambda task_id: Keeper())
    assert job.start() == 0
    assert repr(tg.load_checkpoint(place)[0]["rows"]) == repr([None, *made(runs)])


def test_a_row_that_two_lists_have_stays_one_row():
    state, heir = {"all": []}, {"all": []}
    saver, restorer = protected(state=state), protected(state=heir)
    state["all"] += [{"step": at} for at in range(99)]
    state["copy"] = list(state["all"])
    restorer.restore(saver.take().frozen(), needs_all=True)
    assert heir["all"] == state["all"] and all(one is other for one, other in zip(*heir.values(), strict=True))


def test_views_within_records_stay_views_and_those_of_foreign_memory_become_arrays():
    state, heir = {"u": np.zeros(99)}, {"u": np.zeros(99)}
    saver, restorer = protected(state=state), protected(state=heir)
    state["rows"] = [{"view": state["u"][at:], "read": np.frombuffer(bytes(8))} for at in range(99)]
    restorer.restore(saver.take().frozen(), needs_all=True)
    heir["u"][70] = 1
    assert [row["view"].sum() for row in heir["rows"]] == [1] * 71 + [0] * 28


# ---- the checks ----


def prints(**roots):
    return fingerprint(roots, (), {}, records=RecordPrints((), {}))


@pytest.mark.parametrize(
    "change",
    [
        lambda rows: rows[50].update(loss=np.float64(1)),
        lambda rows: rows[50].update(loss=float(rows[50]["loss"])),
        lambda rows: rows[0].update(loss=np.int64(0)),
        lambda rows: rows[50].update(step=None),
        lambda rows: rows[50].update(step=1j),
        lambda rows: rows[50].update(other=rows[50].pop("of")),
        lambda rows: setattr(rows[50]["of"][0], "mass", np.float32(1)),
        lambda rows: setattr(rows[50]["of"][0], "position", rows[0]["of"][0].position),
        lambda rows: setattr(rows[50]["of"][0], "position", np.ones(3)[1:]),
        lambda rows: rows.reverse(),
    ],
)
def test_a_change_to_any_record_changes_the_checksums(change):
    rows = history()
    assert prints(rows=rows) == prints(rows=history())
    change(rows)
    assert prints(rows=rows) != prints(rows=history())


def test_so_does_a_second_name_that_has_become_a_copy():
    rows = history()
    assert prints(rows=rows, best=rows[3]) != prints(rows=rows, best=history()[3])
    assert prints(best=rows[3], rows=rows) != prints(best=history()[3], rows=rows)


def test_the_builtins_that_exec_adds_to_a_namespace_are_no_records():
    names = {}
    exec("rate = 1", names)
    assert prints(names=names).keys() == {"names", "names['__builtins__']"}
    assert prints(rows=[names] * 99).keys() == {"rows (with its items)", "rows[0]['__builtins__']"}


def test_what_cannot_be_kept_is_refused_with_its_path_within_a_record(tmp_path):
    rows = history()
    with pytest.raises(Unkeepable, match=r"^best is based on the id\(\)"):
        prints(rows=rows, best=id(rows[3]))
    rows[5]["step"] = id(rows[3])
    with pytest.raises(Unkeepable, match=r"^rows\[5\]\['step'\] is based on the id\(\)"):
        prints(rows=rows)
    with (tmp_path / "log").open("w+") as rows[7]["of"][0].mass:
        with pytest.raises(Unkeepable, match=r"^rows\[7\]\['of'\]\[0\]\.mass is an open file"):
            prints(rows=rows)


# ---- the cost ----


@pytest.mark.parametrize(
    "make",
    [lambda at: (at, at / 7), lambda at: {"epoch": at, "loss": at / 7}, lambda at: np.full(3, at / 7)],
    ids=["tuples", "rows", "arrays"],
)
def test_the_calls_of_python_in_a_snapshot_do_not_grow_with_the_records(make, monkeypatch):
    monkeypatch.setattr(libraries, "shared_memory", [])  # PyTorch's adapter asks of each array whether it is a tensor's

    def calls(length):
        events, rows = [], []
        state = protected(rows=rows)
        rows += map(make, range(length))
        state.take(is_readable=True)
        sys.setprofile(lambda frame, event, argument: events.append(event))
        try:
            state.take(is_readable=True)
        finally:
            sys.setprofile(None)
        return events.count("call")

    assert calls(2000) < calls(100) + 20  # a long pickle is stored apart


# ---- the table ----


def table_of(**variables):
    return json.loads(with_table(Packed(), variables).table)


@given(st.lists(st.floats() | st.floats(-1e15, 1e15) | st.integers(), max_size=60))
@example([np.nextafter(10.0**power, side).item() for power in range(-15, 15) for side in (0, math.inf)])
@example([np.nextafter(2.0**power, side).item() for power in range(-48, 48, 4) for side in (0, 2.0**power)])
@example([-0.0, 2**63 - 1, -(2**63), 2**63])
def test_the_table_has_each_number_exactly(numbers):
    assert repr(table_of(numbers=numbers)["numbers"]["list"]) == repr(numbers)


def test_what_lies_near_a_variable_gets_the_room_first():
    state = {"rows": [(at, (at,)) for at in range(MOST_NODES // 3 - 9)], "late": {"best": 0.5}}
    (_, rows), (_, late) = table_of(state=state)["state"]["dict"]
    assert late == {"dict": [["best", 0.5]]}
    assert all("tuple" in row for row in rows["list"]) and "absent" in rows["list"][-1]["tuple"][1]


def test_other_programs_read_the_records(tmp_path):
    last = np.True_, np.int32(3), np.eye(2), 1 << 70, {(1, np.int8(2)): "ü", 5: b"x"}, np.complex64(1j)

    class Keeper(tg.Task):
        def init(self, framework):
            self.rows = framework.protect("rows", history(), copy=False)

        def set_epoch(self, ctx, epoch):
            ctx.compose(lambda ins, outs: self.rows.extend([Slotted(self.rows[7]["of"][0]), last]))

    job = tg.Job("rows", 1, epochs=1, checkpoint=tmp_path)
    job.set_task_builder(lambda task_id: Keeper())
    assert job.start() == 0
    values = tg.load_checkpoint(tmp_path)[0]
    rows = values["rows"]
    assert repr(rows[-1]) == repr(last).replace("np.int8(2)", "2")
    particle = {"mass": np.float32(7), "position": np.ones(2)}
    assert repr(rows[7]) == repr({"step": 7, "loss": np.float64(1), "of": (particle,)})
    assert rows[-2]["value"] is rows[7]["of"][0] and values["rows[8]['of'][0].mass"] == 8


def test_a_history_that_is_read_only_in_part_says_so(tmp_path, caplog):
    class Keeper(tg.Task):
        def init(self, framework):
            self.log = framework.protect("log", {"short": [], "long": []})

        def set_epoch(self, ctx, epoch):
            self.log["short"] += [{"step": at} for at in range(99)]
            self.log["long"] += [{"step": at, "best": Particle(1, 2)} for at in range(MOST_NODES // 4)]

    job = tg.Job("rows", 1, epochs=1, checkpoint=tmp_path)
    job.set_task_builder(lambda task_id: Keeper())
    assert job.start() == 0
    values = tg.load_checkpoint(tmp_path)[0]
    assert len(values["log['short']"]) == 99 and "incomplete" not in caplog.text
    assert values["log['long']"][-1] == {"step": MOST_NODES // 4 - 1}
    assert "log['long'] is incomplete: log['long'][2449]['best']" in caplog.text

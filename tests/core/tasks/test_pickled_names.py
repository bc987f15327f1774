"""Pickles name no module of ours, and those of format 2 find what has moved."""

from __future__ import annotations

import io
import os
import pickle
import re
import subprocess
import sys
import tarfile
from importlib.util import find_spec

import pytest

from taskgraph.core.tasks.pickled_names import TABLE, Unpickler, find, reduce_ours
from tests.released import samples

MISSING = [library for library in ("torch", "jax", "cupy", "sympy") if not find_spec(library)]
NAMES = [name for name, place, _ in TABLE if not any(f".{library}." in place for library in MISSING)]


def of_format_2(place: str) -> object:
    module, _, name = f"taskgraph.{place}".rpartition(".")
    return Unpickler(io.BytesIO(f"c{module}\n{name}\n.".encode())).load()


def test_each_name_stands_for_one_object_that_has_no_other():
    assert len({name for name, _, _ in TABLE}) == len({place for _, place, _ in TABLE}) == len(TABLE)
    assert [reduce_ours(find(name)) for name in NAMES] == [(find, (name,)) for name in NAMES]
    assert reduce_ours(find("Comm").bcast) == (find, ("Comm.bcast",))


@pytest.mark.soak
@pytest.mark.parametrize("name", sorted({"tensor", "device", "bare table", "expression", "geometry"} & set(NAMES)))
def test_what_an_adapter_saved_is_found_before_the_program_imports_its_library(name):
    code = f"from taskgraph.core.tasks.pickled_names import find; print(find({name!r}).__module__)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=120, check=False)
    assert done.stdout.startswith("taskgraph.adapters.libraries."), done.stderr


def test_what_format_2_names_by_its_module_is_found():
    assert all(of_format_2(old) is find(name) for name, _, old in TABLE if old and name in NAMES)
    assert of_format_2("loop.state.side_effects._open") is open
    assert of_format_2("loop.state.first_answers._listdir") is os.listdir


def test_the_table_has_each_module_that_the_samples_of_format_2_name():
    named = set()
    for path in (samples.HERE / "6dfedbe").glob("*.tar.xz"):
        with tarfile.open(path) as archive:
            for member in filter(lambda one: "/task-" in one.name, archive):
                data = archive.extractfile(member).read()
                named |= {data[one.end() : one.end() + one[1][0] - 10] for one in re.finditer(_MODULE, data)}
    assert len(named) > 10
    assert {one.decode() for one in named} <= {old.rpartition(".")[0] for _, _, old in TABLE}


_MODULE = re.compile(rb"\x8c(.)taskgraph\.(?!task\.)", re.DOTALL)  # a text begins with its length; `task.0` is a logger


def test_a_name_of_a_later_version_is_refused():
    with pytest.raises(pickle.UnpicklingError, match="'teleporter' was saved by a later version"):
        find("teleporter")


@pytest.mark.soak
@pytest.mark.parametrize("program", ["variables", "messages"])
def test_no_checkpoint_names_a_module_of_ours(tmp_path, program):
    assert samples.run(tmp_path, program, STOP_AT="5").result is None
    files = {path.name: path.read_bytes() for path in tmp_path.glob("checkpoints/*/*/*")}
    assert b"task state" in files["task-0"]
    assert not [found for data in files.values() for found in re.findall(rb"taskgraph\.[\w.]*", data)]

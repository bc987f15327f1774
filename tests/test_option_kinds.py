"""Each option, given to each kind of program, either reaches the job or is named in a warning."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import taskgraph as tg
from taskgraph.config import KINDS, VALUES, CheckPlan, Config, ProgramKind, variable_of
from taskgraph.core import base_job
from taskgraph.loops.run.api import _configure
from taskgraph.loops.run.program import Program
from taskgraph.loops.steps.job import StepsJob
from taskgraph.option_values import FILE, FLAG

PACKAGE = Path(tg.__file__).parent
FOLDERS = {
    ProgramKind.GRAPH: {"graph"},
    ProgramKind.RUN: {"loops/run"},
    ProgramKind.STEPS: {"loops/steps", "loops/outputs"},
}
KEYWORDS = [option for option, values in VALUES.items() if values.is_keyword]
LACKING = [(option, kind) for option in KINDS for kind in ProgramKind if kind not in KINDS[option]]
SAMPLES = {"etcd": "localhost:1", "faults": "kill rank=1 epoch=1", "check": CheckPlan(0, 1, 1, "check").encode()}
TLS = {"etcd_ca": tg.__file__, "etcd_cert": tg.__file__, "etcd_key": tg.__file__}


@pytest.fixture(autouse=True)
def _new_program(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    base_job._warn_of_no_effect.cache_clear()


def configured(kind, **options):
    name = options.pop("name", "job")
    if kind is ProgramKind.STEPS:
        return StepsJob({"name": name, **options}, 8)._config
    tasks = options.pop("num_tasks", 8)
    if kind is ProgramKind.GRAPH:
        return tg.Job(name, tasks, **options)._config
    return _configure(Program(lambda comm: None, ()), tasks, name, options)._config


def sample(option):
    """Return a valid value that is not the default."""
    values = VALUES.get(option)
    if values is None or values.bounds:
        return 7
    if values is FLAG:
        return int(not Config.__dataclass_fields__[option].default)
    return values.words[1] if values.words else __file__ if values is FILE else SAMPLES.get(option, "other")


def companions(option):
    """Return the options without which this one is refused."""
    password = "etcd_password_file" if option == "etcd_password_file" else "etcd_password"
    return {"etcd": "localhost:2", "etcd_user": "me", password: tg.__file__, **TLS} if "etcd_" in option else {}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ProgramKind)
@pytest.mark.parametrize("option", KEYWORDS)
def test_a_keyword_changes_the_job_or_is_named(option, kind, caplog):
    without = configured(kind, **companions(option))
    given = configured(kind, **companions(option) | {option: sample(option)})
    if kind in KINDS[option]:
        assert given != without
        assert not caplog.messages
    else:
        assert given == without or option == "seed"
        assert f"{option}= has no effect on {kind.value}" in caplog.text


@pytest.mark.parametrize("kind", ProgramKind)
def test_code_that_a_kind_runs_reads_each_of_its_options(kind):
    foreign = set().union(*FOLDERS.values()) - FOLDERS[kind]
    files = [*PACKAGE.glob("*/**/*.py"), *PACKAGE.glob("*/**/*.pyx")]
    files = [path for path in files if foreign.isdisjoint(map(str, path.relative_to(PACKAGE).parents))]
    source = "".join(path.read_text(encoding="utf-8") for path in files)
    read = set(re.findall(r'(?:config\.|from_environment\(")(\w+)', source))
    read_by_config = {"array", "etcd_password", "etcd_password_file"}
    assert {option for option in VALUES if kind in KINDS[option]} - read - read_by_config == set()


@pytest.mark.slow
@pytest.mark.parametrize(("option", "kind"), [case for case in LACKING if case[0] in VALUES])
def test_a_variable_for_another_kind_is_ignored_in_silence(option, kind, caplog, monkeypatch):
    without = configured(kind)
    monkeypatch.setenv(variable_of(option), str(sample(option)))
    assert configured(kind) == without or option == "seed"
    assert not caplog.messages


def test_steps_keeps_the_seed_by_which_its_checkpoints_are_compared():
    assert configured(ProgramKind.STEPS, seed=5).seed == 5


def test_a_job_runs_with_keywords_of_another_kind_and_names_each_once(caplog):
    def count(comm):
        total = 0
        for _ in comm.steps(5):
            total += 1
        return total

    assert tg.run(count, progress="off", rehearse=1, weights=[1], epochs=2) == 5
    assert caplog.messages == [
        f"{name}= has no effect on tg.run, only on tg.Job: remove it" for name in ("weights", "epochs")
    ]

"""The public names, which are those of the manual, and what importing them does not do."""

from __future__ import annotations

import inspect
import multiprocessing.pool
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from concurrent import futures
from importlib import metadata, resources
from itertools import takewhile
from pathlib import Path
from types import ModuleType
from typing import Any

import click
import pytest

import taskgraph
from taskgraph.cli.main import main
from taskgraph.config import KINDS, VALUES, variable_of
from tests.helpers.pages import ROOT, blocks


def test_the_public_names_are_sorted():
    assert list(taskgraph.__all__) == sorted(taskgraph.__all__)


def test_every_public_name_is_there_and_says_what_it_is():
    for name in set(taskgraph.__all__) - {"__version__"}:
        assert getattr(taskgraph, name).__doc__, name


def test_names_that_are_loaded_on_first_use_behave_like_the_others():
    code = """
import pickle, taskgraph
assert set(taskgraph.__all__) <= set(dir(taskgraph))
steps_loaded_by_pickle = pickle.loads(b"ctaskgraph.loops.steps.api\\nsteps\\n.")
from taskgraph import *
assert steps is steps_loaded_by_pickle and set(taskgraph.__all__) <= set(globals())
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr


def test_the_version_is_the_installed_one():
    assert taskgraph.__version__ == metadata.version("taskgraph-mpi")


@pytest.mark.essential
def test_importing_taskgraph_starts_neither_mpi_nor_a_client_of_etcd():
    code = """
import sys, taskgraph
loaded = {name.partition(".")[0] for name in sys.modules} & {"mpi4py", "etcd3", "grpc", "google", "rich"}
libraries = {line.split()[-1] for line in open("/proc/self/maps") if "libmpi" in line}
print(sorted(loaded), sorted(libraries))
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert done.stdout == "[] []\n", done.stderr


def test_importing_taskgraph_configures_no_logging_and_starts_no_thread():
    code = """
import logging, threading, taskgraph
print(logging.getLogger().handlers, logging.getLogger("taskgraph").handlers, threading.active_count())
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert done.stdout == "[] [] 1\n", done.stderr


def code_of(page: Path) -> str:
    """Return the code that a page shows, in blocks and within its text."""
    text = page.read_text(encoding="utf-8")
    if page.name == "messages.md":  # its first column quotes sentences
        text = re.sub(r"(?m)^\| .*? \|", "", text)
    pieces = [*re.findall(r"(?<!`)`([^`\n]+)`(?!`)", text), *(block.code for block in blocks(page))]
    return "\n".join(pieces).replace("\\\n", " ")


CODE = {
    page.name: code_of(page)
    for page in (ROOT / "README.md", *ROOT.glob("docs/*/*.md"))
    if page.parent.name != "internals" and page.name != "upgrading.md"  # an upgrade step may name what is gone
}
API = "\n".join(page.read_text(encoding="utf-8") for page in ROOT.glob("docs/reference/api-*.md"))

OF_MPIRUN = {"--host", "--hostfile", "--map-by", "--mca", "--oversubscribe", "-x"}
"""``taskgraph run`` passes these on."""
NOT_PROMISED = {
    "CollectiveChannel": {"function", "id", "inbound", "outbound"},
    "InboundChannel": {"key"},
    "OutboundChannel": {"key"},
    "Marker": {"carry_over"},
}
"""The members that only the compiled engine or our own adapters use."""


@pytest.fixture
def objects(tmp_path, monkeypatch):
    """Return the public classes, or objects of them, since a class lacks the attributes that its constructor sets."""
    monkeypatch.chdir(tmp_path)
    found = taskgraph.scratch({name: getattr(taskgraph, name) for name in taskgraph.__all__ if name[1].islower()})

    class Looks(taskgraph.Task):
        def init(self, framework):
            found["Framework"] = framework

        def set_epoch(self, ctx, epoch):
            ins, outs, total = ctx.inbound(0, "x"), ctx.outbound(0, "x"), ctx.allreduce("y")
            found.update(Context=ctx, InboundChannel=ins, OutboundChannel=outs, CollectiveChannel=total)
            ctx.compose(lambda ins, outs: [one.put(1) for one in outs], outs=[outs, total])
            ctx.compose(lambda ins, outs: [one.get() for one in ins], ins=[ins, total])

    def loop(comm):
        found.update(Comm=comm, grid=comm.grid((0,)))
        for _ in comm.steps(1):
            pass

    job = taskgraph.Job("names", 1, epochs=1, progress="off", checkpoint="saved")
    job.set_task_builder(lambda task_id: Looks())
    assert job.start() == 0
    saved = taskgraph.load_checkpoint("saved")
    taskgraph.pool(lambda pool: found.update(pool=pool, future=pool.submit(abs, 1)), progress="off")
    taskgraph.run(loop, tasks=1, progress="off")
    return found | {"Job": job, "checkpoint": saved, "values": saved[0]}


def members(*owners: object) -> set[str]:
    return {name for owner in owners for name in dir(owner) if not name.startswith("_")}


def attributes_in(docstring: str | None) -> set[str]:
    """Return the names in the section "Attributes", which the site shows."""
    section = inspect.cleandoc(docstring or "").partition("Attributes\n----------\n")[2].partition("\n\n")[0]
    return {name for line in re.findall(r"(?m)^\w[\w, ]*", section) for name in re.findall(r"\w+", line)}


def unknown_keywords(function: Any, arguments: str) -> set[str]:
    """Return the keywords in the text of a call that the function does not take."""
    if not (given := set(re.findall(r"(?:^|,)\s*(\w+)=", re.sub(r"\([^()]*\)", "", arguments)))):
        return given
    parameters = inspect.signature(function).parameters
    if "options" in parameters:
        return given - parameters.keys() - KINDS.keys()
    return set() if any(one.kind is one.VAR_KEYWORD for one in parameters.values()) else given - parameters.keys()


def missing_names(page: str, objects: Mapping[str, Any]) -> Iterator[str]:
    """Yield the names after ``tg.``, ``ctx.`` and the like that do not exist, and such keywords in their calls."""
    owners = {name.lower(): objects[name] for name in ("Job", "Framework", "Comm", "pool", "grid")}
    owners |= {"tg": taskgraph, "ctx": objects["Context"]}
    if page in ("training.md", "recipes.md", "trainer-rules.md"):  # elsewhere it may be the trainer of a library
        owners["trainer"] = taskgraph.Trainer
    call = rf"(?<![\w./-])({'|'.join(owners)})\.(?!py\b|sh\b)(\w[\w.]*)(?=(?:\(((?:[^()]|\([^()]*\))*)\))?)"
    for start, path, arguments in re.findall(call, CODE[page]):
        owner, (name, *rest) = owners[start], path.split(".")
        while rest and start == "tg" and isinstance(getattr(owner, name, None), ModuleType | type):
            owner, (name, *rest) = getattr(owner, name), rest
        if name not in dir(owner) and name not in attributes_in(owner.__doc__):
            yield f"{start}.{path}"
        elif arguments and not rest:
            yield from (f"{start}.{path}({one}=)" for one in unknown_keywords(getattr(owner, name), arguments))


def missing_variables(page: str) -> set[str]:
    return set(re.findall(r"TASKGRAPH_[A-Z]\w*", CODE[page])) - set(map(variable_of, VALUES))


def missing_commands(page: str) -> Iterator[str]:
    """Yield the commands that do not exist, and such flags before their scripts."""
    for line in re.findall(r"(?<![\w./-])(?<!import )(?<!from )taskgraph ([a-z][^\n#|>&;]*)", CODE[page]):
        command, words = main, line.split()
        while words and isinstance(command, click.Group):
            command = command.commands.get(words.pop(0))
        if command is None:
            yield f"taskgraph {line}"
            continue
        own = takewhile(lambda word: word != "--" and not word.endswith(".py"), words)
        flags = {word.partition("=")[0] for word in own if re.match(r"--?[a-z]", word)}
        known = {"--help", *(flag for one in command.params for flag in (*one.opts, *one.secondary_opts))}
        yield from (f"taskgraph {line}: {flag}" for flag in flags - known - OF_MPIRUN)


def not_shown(objects: Mapping[str, Any]) -> Iterator[str]:
    """Yield the public names that the manual does not show."""
    sections = dict(re.findall(r"(?s)\n## `tg\.(\w+)`(.*?-->)", API))
    yield from set(taskgraph.__all__) - sections.keys() - {"__version__"}
    for name in ("adapters", "testing", "topology"):
        shown = re.findall(r"`(\w+)", sections[name])
        yield from (f"{name}.{one}" for one in getattr(taskgraph, name).__all__ if one not in shown)

    # Importing mpi4py's classes would start MPI in this process, so their names come from its stubs.
    stubs = (resources.files("mpi4py") / "MPI.pyi").read_text(encoding="utf-8")
    of_mpi4py = re.findall(
        r"(?m)^    (?:def )?(\w+)", "".join(re.findall(r"(?ms)^class \w*[cC]omm\b.*?^(?=\S)", stubs))
    )
    comm = {*re.findall(r"`(\w+)", sections["Comm"]), *of_mpi4py}
    promised = {
        "Comm": comm,
        "grid": comm | {"halo"},
        "pool": members(futures.Executor, multiprocessing.pool.Pool) - {"Process"} | {"size"},
        "future": members(futures.Future),
        "checkpoint": members(Mapping) | attributes_in(objects["checkpoint"].__doc__) | {"step"},
        "values": members(Mapping),
    }
    for name in objects.keys() - promised.keys():
        if isinstance(cls := getattr(taskgraph, name), type):
            promised[name] = {*re.findall(r"`(\w+)", sections[name]), *attributes_in(cls.__doc__)}
            promised[name] |= members(cls) if ":members:\n" in sections[name] else set()
            promised[name] |= members(Exception) if issubclass(cls, Exception) else set()
    for name, shown in promised.items():
        yield from (f"{name}.{one}" for one in members(objects[name]) - shown - NOT_PROMISED.get(name, set()))


def test_the_names_of_the_manual_exist_and_no_others_are_public(objects):
    """`test_pages.py` and `test_guide.py` compare the reference's signatures, commands and options with the code."""
    missing = [
        f"{page}: {name}"
        for page in CODE
        for name in (*missing_names(page, objects), *missing_variables(page), *missing_commands(page))
    ]
    assert not missing
    assert not list(not_shown(objects)), "show these in the manual, or begin them with an underscore"

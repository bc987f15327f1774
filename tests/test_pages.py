"""Each block of Python in the manual runs, and the manual has each page, example, public name and command."""

from __future__ import annotations

import ast
import doctest
import inspect
import os
import re
import subprocess
import sys
import textwrap

import click
import pytest
import yaml

import taskgraph as tg
from taskgraph.cli.main import main
from taskgraph.testing import mpirun
from tests.helpers.pages import PAGES, ROOT, Block, blocks


def examples_of_docstrings():
    """Return the examples that the site shows on api.md."""
    found = [
        test
        for name in tg.__all__
        if name != "__version__"
        for test in doctest.DocTestFinder().find(getattr(tg, name), name)
    ]
    return [Block("api.md", "python", "".join(one.source for one in test.examples)) for test in found if test.examples]


BLOCKS = [*(block for page in PAGES for block in blocks(page)), *examples_of_docstrings()]
PROGRAMS = [block for block in BLOCKS if block.language == "python" and block.page != "recipes.md"]
"""The recipes are run by tests/training/test_plain_loops.py, which imports PyTorch only once."""

PRELUDE = "import time\nimport numpy as np\nimport taskgraph as tg\n"
FIT = """
def fit(comm):
    w = np.zeros(4)
    for step in comm.steps(200):
        w += comm.allreduce(step)
    return w
"""
TRAINER = """
class Trainer:
    done = 0
def protect(trainer, steps):
    def train():
        with steps(3) as marker:
            trainer.done += len(list(marker))
    trainer.train = train
tg.register(Trainer, protect=protect)
trainer = Trainer()
BLOCK
assert trainer.done == 3
"""
SOLVER = """
import random, threading, types
class Solver:
    def __init__(self):
        self.count, self.lock = 0, threading.Lock()
        self.lock.acquire()
    def get_state(self):
        return self.count
    def set_state(self, count):
        self.count = count
rng = random.Random(1)
solver = types.SimpleNamespace(get_rng=rng.getstate, set_rng=rng.setstate)
timers = {}
BLOCK
def solve(comm):
    mine = Solver()
    for step in comm.steps(3):
        mine.count += 1
        timers[step] = time.time()
    return mine.count
assert tg.run(solve, tasks=2, rehearse=True) == 3
"""
RESULTS = """
import h5py
h5py.File("results.h5", "w").create_group("old").file.close()
BLOCK
for step in tg.steps(3):
    results.require_dataset("x", (3,), int)[step] = step
assert (list(results), list(results["x"])) == (["x"], [0, 1, 2])
"""

# A fragment takes the place of BLOCK in a program that checks what the page says of it. Other blocks run as they are.
AROUND = {
    'checkpoints.md: tg.run(fit, tasks=8, name="fit", checkpoint="/scratch/me")': FIT
    + """
BLOCK
assert tg.load_checkpoint("/scratch/me", job="fit").is_final
""",
    'checkpoints.md: saved = tg.load_checkpoint("/scratch/me")': """
import types, torch
def fit(comm):
    model, U, solver = torch.nn.Linear(2, 2), np.zeros(2), types.SimpleNamespace(fields={"rho": np.zeros(2)})
    for step in comm.steps(3):
        U += 1
        solver.fields["rho"] += comm.rank
        torch.nn.init.constant_(model.bias, step)
tg.run(fit, tasks=4, name="fit", checkpoint="/scratch/me")
model = torch.nn.Linear(2, 2)
BLOCK
assert (saved.step, model.bias.tolist(), saved[3]["solver.fields['rho']"].tolist()) == (3, [2, 2], [9, 9])
""",
    'pytorch.md: for epoch in tg.steps(epochs, scratch=["outputs", "tokenizer"]):': """
epochs, loader, outputs, tokenizer = 2, "abc", [], str.split
BLOCK
assert (epoch, i, batch) == (1, 2, "c")
""",
    "graphs.md: def descend(self, ins, outs):": """
loss = 0.5
class Fragment(tg.Task):
    BLOCK
class Node(Fragment):
    def init(self, framework):
        self.w = np.ones(2)
    def set_epoch(self, ctx, epoch):
        ctx.compose(self.descend)
job = tg.Job("effects", num_tasks=1, epochs=3)
job.set_task_builder(lambda task_id: Node())
assert job.start() == 0
assert np.load("weights-2.npy").tolist() == [1, 1]
""",
    "libraries.md: tg.register(Solver, save=Solver.get_state, restore=Solver.set_state)": SOLVER,
    "adapters.md: def protect(solver, steps):": """
class Solver:
    def __init__(self):
        self.time, self.callbacks = 0, []
    def solve(self, end):
        while self.time < end:
            self.time += 1
            for callback in self.callbacks:
                callback()
BLOCK
solver = tg.protect(Solver(), name="solver", checkpoint="saved")
solver.solve(100)
assert (solver.time, solver.callbacks) == (100, [])
""",
    "libraries.md: for part in tg.steps(100):": """
class Solver:
    done = 0
    def run(self, steps):
        self.done += steps
solver = Solver()
BLOCK
assert solver.done == 10_000
""",
    "adapters.md: def adapt():": """
import pathlib
pathlib.Path("mysolver.py").write_text('''
class Solver:
    count = 0
    def get_state(self): return {"steps": self.count}
    def set_state(self, state): self.count = state["steps"]
''')
import mysolver
BLOCK
adapt()
def solve(comm):
    solver = mysolver.Solver()
    for step in comm.steps(3):
        solver.count += 1
tg.run(solve, tasks=1, name="solve", checkpoint="saved")
assert tg.load_checkpoint("saved")[0]["solver.steps"] == 3
""",
    'loops.md: log = comm.open(f"losses{comm.rank}.txt")': """
def fit(comm, loss=0.5, w=(1, 2)):
    BLOCK
tg.run(fit, tasks=2)
assert np.loadtxt("losses1.txt")[:, 0].tolist() == list(range(200))
assert np.load("w199.npy").tolist() == [1, 2]
""",
    "loops.md: grid = comm.grid((0, 0))": """
def relax(comm):
    BLOCK
    return tuple(grid.dims)
assert tg.run(relax, tasks=4) == (2, 2)
""",
    "faults.md: def test_fit_survives():": FIT
    + """
BLOCK
if __name__ == "__main__":
    test_fit_survives()
""",
    'outputs.md: results = h5py.File("results.h5", "a" if tg.resuming() else "w")': RESULTS,
    'api.md: results = h5py.File("results.h5", "a" if tg.resuming() else "w")': RESULTS,
    'api.md: for step in tg.steps(1000, checkpoint="checkpoints"):': """
from mpi4py import MPI
comm, local, total = MPI.COMM_WORLD, np.ones(2), np.zeros(2)
BLOCK
assert (step, total.tolist()) == (999, [1, 1])
""",
    "api.md: tg.register(Solver, save=Solver.get_state, restore=Solver.set_state)": SOLVER,
    "api.md: tg.protect(trainer)": TRAINER,
    "libraries.md: tg.protect(trainer)": TRAINER,
    "api.md: def protect(solver, steps):": """
class Solver:
    done = 0
    def advance(self):
        self.done += 1
BLOCK
tg.register(Solver, protect=protect)
solver = tg.protect(Solver())
solver.solve(3)
assert solver.done == 3
""",
    'api.md: for step in tg.steps(1000, other_ranks={"u": tg.split(0, ghosts=1)}):': """
u, exchange = np.zeros(3), np.sin
BLOCK
assert step == 999
""",
    "api.md: trainer = tg.Trainer(model, optimizer, data, loss, batch_size=64, tasks=8, passes=5)": """
import torch
model, data, loss = torch.nn.Linear(2, 1), torch.ones(200, 2), lambda model, x: model(x).square().mean()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
BLOCK
assert status == 0 and trainer.metrics["loss"] < 1e-6
""",
    "api.md: model = model.to(tg.device())": """
import torch
model = torch.nn.Linear(2, 1)
BLOCK
assert model.weight.device == tg.device()
""",
    "api.md: timers = tg.scratch({})": "BLOCK\nassert timers == {}",
}

# Soak tests: these take seconds, or other tests run them under mpirun.
SLOW = re.compile(r"import torch|from mpi4py|tg\.testing|\.halo|if __name__|sys\.exit\(job")


def program_of(block):
    around = AROUND.get(block.name)
    if around is None:
        return block.code
    return PRELUDE + re.sub(r"( *)BLOCK\n", lambda found: textwrap.indent(block.code, found[1]), around)


def case(block):
    return pytest.param(block, id=block.name, marks=[pytest.mark.soak] if SLOW.search(program_of(block)) else [])


@pytest.mark.parametrize("block", [case(block) for block in PROGRAMS])
def test_a_block_of_python_runs(block, tmp_path):
    (tmp_path / "program.py").write_text(program_of(block).replace("/scratch/me", "saved"), encoding="utf-8")
    (tmp_path / "tmp").mkdir()
    env = mpirun.environment(os.environ, tmp_path / "tmp")
    command = [sys.executable, "program.py"]
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, f"{done.stderr}\nA fragment needs an entry {block.name!r} in AROUND."
    assert "NOT PROTECTED" not in done.stderr


def test_each_entry_is_around_one_block():
    names = [block.name for block in PROGRAMS]
    assert {name: (names.count(name), around.count("BLOCK\n")) for name, around in AROUND.items()} == dict.fromkeys(
        AROUND, (1, 1)
    )


def is_python(code):
    try:
        return any(isinstance(node, ast.Call | ast.Import | ast.ImportFrom) for node in ast.walk(ast.parse(code)))
    except SyntaxError:
        return False


def test_no_python_stands_in_a_block_of_another_language():
    others = [block for block in BLOCKS if block.language != "python"]
    assert {block.language for block in others} <= {
        "",
        "bash",
        "console",
        "diff",
        "dockerfile",
        "json",
        "text",
        "toml",
        "yaml",
    }
    assert not [block.name for block in others if is_python(block.code) or ">>> " in block.code]


def text_of(name):
    return (ROOT / name).read_text(encoding="utf-8")


def pages_below(page):
    """Return the pages of the manual that a page's toctree lists."""
    entries = "".join(re.findall(r"(?s)<!-- site\n```\{toctree\}\n:hidden:\n(.*?)```", text_of(page))).split()
    return [below for entry in entries if (below := page.parent / f"{entry}.md") in PAGES]


def test_each_page_is_once_in_the_table_of_the_readme_or_below_a_page_of_it():
    table = text_of("README.md").partition("\n## Documentation\n")[2]
    listed = [ROOT / name for name in re.findall(r"\]\((\S+\.md)\)", table)]
    assert sorted([ROOT / "README.md", *listed, *(below for page in listed for below in pages_below(page))]) == PAGES


def test_a_page_links_to_each_page_below_it_without_sphinx():
    for page in PAGES:
        linked = {page.parent / name for name in re.findall(r"\]\((\S+?\.md)\)", text_of(page))}
        assert set(pages_below(page)) <= linked, page.name


def test_the_manual_recommends_one_batch_script():
    shown = [(block.page, block.code) for block in BLOCKS if "#SBATCH" in block.code]
    assert shown == [(page, text_of("examples/study.sh")) for page in ("README.md", "slurm.md")]


def test_the_page_of_examples_has_every_example():
    scripts = [path for path in ROOT.glob("examples/**/*.py") if path.parent.name not in ("mpi4py", "original")]
    shown = re.findall(r"\]\(\.\./\.\./(examples/\S+\.py)\)", text_of("docs/start/examples.md"))
    assert sorted(shown) == sorted(str(script.relative_to(ROOT)) for script in scripts)


def sections_of_the_api():
    """Yield the page, name, visible text and Sphinx markup of each section."""
    for page in ROOT.glob("docs/reference/api-*.md"):
        for section in re.findall(r"(?s)\n## `tg\.(\w+)`\n\n(.*?)<!-- site(.*?)-->", text_of(page)):
            yield page.name, *section


def test_each_section_of_the_reference_has_its_docstring_and_a_link_from_the_index():
    for page, name, _, markup in sections_of_the_api():
        assert re.search(rf"\.\. (auto\w+|py:data):: taskgraph\.{name}\b", markup)
        assert f"[`tg.{name}`]({page}#tg{name.lower()})" in text_of("docs/reference/api.md")


def test_the_site_has_the_docstring_of_each_method_that_the_reference_names():
    for _, name, text, markup in sections_of_the_api():
        if listed := re.search(r":members: (.*)", markup):
            named = re.findall(r"`(\w+)`", text)
            methods = {one for one in named if inspect.isfunction(getattr(getattr(tg, name), one, None))}
            assert methods <= set(listed[1].split(", ")), name


def entries_of(page):
    """Return the items of the lists that a reader of the repository sees."""
    return re.findall(r"^- (.*(?:\n  .*)*)", text_of(page).partition("<!-- site")[0], re.MULTILINE)


def test_the_reference_has_each_name_with_its_parameters_and_members_without_sphinx():
    entries = [re.fullmatch(r"(?s)`tg\.(\w+)(?:\((.*?)\))?`(.*)", text) for _, _, text, _ in sections_of_the_api()]
    assert sorted([*(entry[1] for entry in entries), "__version__"]) == sorted(tg.__all__)
    for name, shown, text in (entry.groups() for entry in entries):
        public = getattr(tg, name)
        if shown is None:
            source = inspect.getsource(type(public) if public is tg.ABSENT else public)
            members = set(re.findall(r"`(\w+)`", text)) - {"comm"}
            assert not [one for one in members if one not in dir(public) and f"self.{one}" not in source], name
            continue
        parameters = inspect.signature(public).parameters
        stars = {inspect.Parameter.VAR_POSITIONAL: "*", inspect.Parameter.VAR_KEYWORD: "**"}
        expected = [stars.get(one.kind, "") + one.name for one in parameters.values()]
        if name == "Job":  # it spells out the most common options
            expected = [*expected[:2], expected[-1]]
        assert shown.split(", ") == expected


def commands_of(command, words=("taskgraph",)):
    """Yield each command that a user types, with the name of each of its options."""
    if isinstance(command, click.Group):
        for name, part in command.commands.items():
            if not part.hidden:
                yield from commands_of(part, (*words, name))
        return
    options = [one for one in command.params if isinstance(one, click.Option) and not one.hidden]
    names = [name for one in options for name in ("--output" if "-o" in one.opts else one.opts[0], *one.secondary_opts)]
    yield " ".join(words), sorted(names)


def test_the_reference_has_each_command_with_its_options_without_sphinx():
    shown = {
        command: sorted(re.findall(r"`(-[-\w]+)`", entry.partition("Options:")[2]))
        for entry in entries_of("docs/reference/commands.md")
        for command in re.findall(r"`(taskgraph(?: [a-z][-a-z]*)+)", entry)
    }
    assert shown == dict(commands_of(main))


def test_each_message_on_the_page_is_in_the_source():
    trees = (ast.parse(path.read_text(encoding="utf-8")) for path in ROOT.glob("taskgraph/**/*.py"))
    nodes = [node for tree in trees for node in ast.walk(tree)]
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    source = "\n".join(str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings)
    in_c = [path for path in ROOT.glob("taskgraph/_native/*/*.c") if not path.with_suffix(".pyx").exists()]
    source += "".join(path.read_text(encoding="utf-8") for path in in_c)
    for path in ROOT.glob("taskgraph/_native/*/*.pyx"):  # join the literals of a message that spans several lines
        source += re.sub(r'"\n +f?"', "", path.read_text(encoding="utf-8"))
    source += (ROOT / "taskgraph/cli/taskgraph-prterun").read_text(encoding="utf-8")
    quoted = re.findall(
        r"`(.+?)`", " ".join(re.findall(r"^\| (.*?) \|", text_of("docs/reference/messages.md"), re.MULTILINE))
    )
    assert len(quoted) > 30
    assert not [part for part in quoted if part not in source]


def test_the_citation_is_of_this_version():
    assert yaml.safe_load(text_of("CITATION.cff"))["version"] == tg.__version__

"""Another thread may import a module while a task runs. What the task changes meanwhile remains its own."""

import os
import subprocess
import sys
import textwrap

import pytest

LIBRARY = {
    "tally/__init__.py": """
        calls, seen, formats, backend = 0, [], {}, "none"

        def count():
            global calls
            calls += 1
            return calls

        def append():
            seen.append(None)
            return len(seen)

        def register(name):
            formats[name] = True

        def use(name):
            global backend
            backend = name

        def read(name):
            if not name:
                register("raw")
            return formats[name]
    """,
    "gates.py": "from threading import Event\nbegan, may_end = Event(), Event()",
    "unrelated.py": "import gates\ngates.began.set()\nassert gates.may_end.wait(30)",
    "tally/plugin.py": "import tally, unrelated\ntally.register('png')",
    "addon.py": "import unrelated\nfrom tally import register\nregister('png')",
    "tally/reader.py": "import tally\nsize = len(tally.seen)\nimport unrelated\ntally.register('png')",
    "tally/alias.py": "from tally import formats as table\nimport unrelated\ntable.update(\n    png=True,\n)",
    "tally/fast.py": "import tally, unrelated\ntally.use('fast')",
    "tally/counting.py": "import tally, unrelated\ntally.count()",
    "tally-1.0.dist-info/RECORD": "",
}

COUNTS_DURING_AN_IMPORT = """
    import importlib, sys, threading
    import gates, tally
    import taskgraph as tg

    def main(comm, name, module, function, at):
        count = tally.count if function == "count" else tally.append
        for step in comm.steps(4):
            if (comm.rank, step) == (0, int(at)):
                thread = threading.Thread(target=importlib.import_module, args=[module], name=name)
                thread.start()
                gates.began.wait(30)
                calls = count()
                gates.may_end.set()
                thread.join(30)
                del thread
            else:
                calls = count()
            comm.barrier()
        return comm.gather((calls, module == "unrelated" or tally.read("png")))

    print(tg.run(main, args=tuple(sys.argv[1:]), tasks=2))
"""

WITH_THE_DEFAULT_FOLDER = """
    import sys, time
    import tally
    import taskgraph as tg
    from taskgraph.core.checkpoints import default_folder, schedule

    default_folder.SHORT_SCRIPT_S, schedule.FIRST_S = 2.0, 0.0

    def main(comm):
        steps_since = 0
        for step in comm.steps(50_000):
            time.sleep(0.001)
            surplus = tally.count() - step
            steps_since += comm.bcast(hasattr(sys.modules.get("fsspec"), "open"))
            if steps_since == 300:
                break
        return comm.gather((surplus, steps_since))

    assert "fsspec" not in sys.modules
    print(tg.run(main, tasks=2))
"""

AFTER_THE_ENGINE = """
    import importlib, threading
    import taskgraph as tg

    def main(comm):
        thread = threading.Thread(target=importlib.import_module, args=["tally"], name="taskgraph-checkpoints")
        thread.start()
        thread.join(30)
        import tally
        for _ in comm.steps(4):
            calls = tally.count()
            comm.barrier()
        return comm.gather(calls)

    print(tg.run(main, tasks=2))
"""

OF_THE_PROGRAM = """
    import sys
    from concurrent.futures import ThreadPoolExecutor
    import gates
    import taskgraph as tg

    total = 0

    def main(comm, gain):
        global total
        for step in comm.steps(2):
            with ThreadPoolExecutor(1) as pool:
                loaded = pool.submit(lambda: __import__("own").__name__)
                if (comm.rank, step) == (0, 0):
                    gates.began.wait(30)
                    total += gain
                    gates.may_end.set()
                loaded.result()
            comm.barrier()
        return comm.gather(total)

    try:
        print(tg.run(main, args=(int(sys.argv[1]),), tasks=2))
    except tg.UsageError as error:
        print(error)
"""

EACH_TASK_IMPORTS = """
    import importlib, sys
    from concurrent.futures import ThreadPoolExecutor
    import gates, tally
    import taskgraph as tg

    def main(comm, modules):
        tally.register(f"of {comm.rank}"), tally.use(f"of {comm.rank}"), tally.count()
        for step in comm.steps(3):
            comm.rank and tally.count()
            with ThreadPoolExecutor(1) as pool:
                list(pool.map(importlib.import_module, modules * (step == 1)))
            comm.barrier()
        return comm.gather((list(tally.formats), tally.backend))

    gates.may_end.set()
    try:
        print(tg.run(main, args=(sys.argv[1:],), tasks=2, rehearse=1))
    except tg.UsageError as error:
        print(error)
"""

WITH_NEW_LOGGERS = """
    import logging, sys, threading, time
    import taskgraph as tg

    def create():
        for number in range(10**9):
            logging.getLogger(f"tally.{number}")
            time.sleep(0.002)

    def main(comm):
        total = 0
        for step in comm.steps(20):
            total += comm.allreduce(step)
        return total

    for number in range(500):
        logging.getLogger(f"earlier.{number}")
    sys.setswitchinterval(1e-6)
    threading.Thread(target=create, daemon=True).start()
    print(tg.run(main, tasks=2, rehearse=5))
"""


@pytest.fixture
def output_of(tmp_path):
    for name, text in LIBRARY.items():
        (path := tmp_path / "site" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(textwrap.dedent(text))
    (tmp_path / "script").mkdir()
    (tmp_path / "script" / "own.py").write_text("import unrelated")
    env = {name: one for name, one in os.environ.items() if name != "TASKGRAPH_CHECKPOINT"}
    env["PYTHONPATH"] = str(tmp_path / "site")

    def run(script, *arguments):
        (tmp_path / "script" / "main.py").write_text(textwrap.dedent(script))
        command = [sys.executable, "main.py", *arguments]
        done = subprocess.run(command, cwd=tmp_path / "script", env=env, capture_output=True, text=True, timeout=200)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    return run


@pytest.mark.parametrize(
    "case",
    [
        "taskgraph-checkpoints unrelated count 0",
        "loader unrelated append 0",
        "loader tally.plugin count 0",
        "loader tally.plugin append 2",
        "loader addon append 2",
        "loader tally.reader append 0",
    ],
)
def test_the_state_of_a_library_stays_with_its_task_and_a_plugin_serves_all(output_of, case):
    assert output_of(COUNTS_DURING_AN_IMPORT, *case.split()) == "[(4, True), (4, True)]"


def test_each_task_gets_what_an_import_adds_to_its_table_or_assigns(output_of):
    expected = [([f"of {rank}", "png"], "fast") for rank in range(2)]
    assert output_of(EACH_TASK_IMPORTS, "tally.alias", "tally.fast") == str(expected)


def test_an_effect_that_cannot_be_repeated_ends_the_job(output_of):
    assert "tally.calls. Python runs a module only once" in output_of(EACH_TASK_IMPORTS, "tally.counting")


@pytest.mark.essential
def test_it_stays_there_when_the_script_begins_to_write_checkpoints(output_of):
    assert output_of(WITH_THE_DEFAULT_FOLDER) == "[(1, 300), (1, 300)]"


def test_a_library_that_the_engine_has_imported_first_is_still_tracked(output_of):
    assert output_of(AFTER_THE_ENGINE) == "[4, 4]"


def test_the_changes_of_a_task_never_reach_another_as_the_effects_of_an_import(output_of):
    assert output_of(OF_THE_PROGRAM, "0") == "[0, 0]"
    assert "while another thread was importing own" in output_of(OF_THE_PROGRAM, "5")


def test_loggers_may_appear_while_the_state_is_captured(output_of):
    assert output_of(WITH_NEW_LOGGERS) == "380"

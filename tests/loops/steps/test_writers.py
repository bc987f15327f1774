"""A library's logger or writer keeps the files, threads and locks that the setup code gives it."""

from __future__ import annotations

import pytest

from tests.helpers.scripts import run, survives, write

LIBRARY = """
import threading

class Writer:
    def __init__(self, path):
        self.file, self.lock, self.count = open(path, "w"), threading.Lock(), 0
        self.thread = threading.Thread(target=threading.Event().wait, daemon=True)
        self.thread.start()

    def write(self, text):
        with self.lock:
            self.count += self.thread.is_alive()
            print(self.count, text, file=self.file, flush=True)

    def __getstate__(self):
        return vars(self) | {"lock": None, "thread": None}

    def __setstate__(self, state):
        vars(self).update(state, lock=threading.Lock())

class Copied(Writer):
    def __reduce__(self):
        return Copied, (self.file,)
"""

SOURCE = """
    import scribe
    writer = scribe.{cls}(f"log{{comm.rank}}")
    for step in tg.steps(6):
        writer.write(step)
        step == 3 and die_once()
    say(writer.count)
"""


@pytest.fixture
def env(tmp_path):
    (packages := tmp_path / "site-packages").mkdir()
    (packages / "scribe.py").write_text(LIBRARY)
    return {"PYTHONPATH": str(packages)}


def test_a_writer_whose_pickle_fails_on_its_file_gets_its_counters_back(tmp_path, env):
    assert "NOT PROTECTED" not in survives(tmp_path, SOURCE.format(cls="Writer"), "step 3", env=env).stderr


@pytest.mark.soak
def test_a_refusal_names_the_variable_the_file_and_a_remedy_that_works(tmp_path, env):
    source = SOURCE.format(cls="Copied")
    done = run(write(tmp_path, source), ranks=None, env=env)
    assert "writer.file is the open file log0" in done.stderr and "scratch=['writer']" in done.stderr, done
    assert run(write(tmp_path, source.replace("(6)", "(6, scratch=['writer'])")), env=env).status == 0
    assert (tmp_path / "log1").read_text().split()[1::2] == list("012345")


@pytest.mark.soak
def test_a_snapshot_waits_for_a_thread_that_writes_from_a_queue(tmp_path):
    source = """
    import logging.handlers, queue
    listener = logging.handlers.QueueListener(queue.SimpleQueue(), logging.FileHandler(f"log{comm.rank}"))
    listener.start()
    logging.getLogger("steps").addHandler(logging.handlers.QueueHandler(listener.queue))
    for step in tg.steps(6):
        logging.getLogger("steps").error(step)
        step == 3 and die_once()
    say(listener.stop())
    """
    done = run(write(tmp_path, source))
    assert done.status == 0, done
    assert (tmp_path / "log1").read_text().split() == list("012345") or "a thread writes them" in done.stderr

"""One rank of a machine answers a question for the others."""

import os
import subprocess
import sys
import uuid
from contextlib import ExitStack

import pytest

from taskgraph.core.system import host_answers
from taskgraph.core.system.host_answers import once_on_host

RANK = """
import os, sys
from taskgraph.core.system.host_answers import once_on_host

def find():
    print("looks", flush=True)
    answer = input()
    if answer == "die":
        os._exit(0)
    return int(answer)

os.environ["PMI_RANK"], os.environ["PMIX_NAMESPACE"] = sys.argv[1:]
for question in sys.stdin:
    try:
        print(once_on_host((question,), find), flush=True)
    except ValueError:
        print("fails", flush=True)
"""


@pytest.fixture
def rank():
    """Return a function that starts a rank. That returns one which sends it a line, and returns its reply."""
    of_test = uuid.uuid4().hex
    with ExitStack() as stack:

        def start(number, launch=""):
            command = [sys.executable, "-c", RANK, str(number), of_test + launch]
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            stack.enter_context(process)
            stack.callback(process.kill)

            def tell(line=None, *, waits=True):
                if line is not None:
                    print(line, file=process.stdin, flush=True)
                return process.stdout.readline().strip() if waits else None

            return tell

        yield start


def test_ranks_share_each_answer_unless_the_first_one_fails_or_dies(rank):
    first, second = rank(0), rank(1)
    assert first("a") == "looks"
    second("a", waits=False)
    assert (first("1"), second()) == ("1", "1")
    assert (second("a"), second("2"), first("a")) == ("looks", "2", "2")  # a repeated question gets a new answer
    assert (first("b"), first("no number"), second("b"), second("3")) == ("looks", "fails", "looks", "3")
    assert first("c") == "looks"
    second("c", waits=False)
    assert (first("die"), second(), second("4")) == ("", "looks", "4")


def test_neither_another_launch_nor_another_child_of_the_same_rank_takes_an_answer(rank):
    for number, one in enumerate([rank(0), rank(1, launch="other"), rank(0)]):
        assert (one("a"), one(number)) == ("looks", str(number))


def test_a_sweep_does_not_run_out_of_descriptors(monkeypatch):
    monkeypatch.setenv("PMI_RANK", "0")
    monkeypatch.setattr(host_answers, "_descriptors", kept := type(host_answers._descriptors)())
    before = len(os.listdir("/proc/self/fd"))
    assert [once_on_host((os.getpid(), trial), trial.__neg__) for trial in range(100)] == list(range(0, -100, -1))
    assert len(os.listdir("/proc/self/fd")) <= before + 20
    for descriptor in kept:
        os.close(descriptor)

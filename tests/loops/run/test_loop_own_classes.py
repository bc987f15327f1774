"""Objects and threads that a restart would lose are named. What is kept is in `corpus/classes`."""

from __future__ import annotations

import threading
import weakref

import taskgraph as tg

STEPS = 6


class Node:
    def __init__(self, parent=None):
        self.parent, self.children, self.count = parent and weakref.ref(parent), [], 0

    def add(self):
        self.count += 1


def test_an_object_that_would_end_with_a_restart_delays_the_next_boundary(caplog):
    def program(comm):
        near, only = weakref.WeakSet(), None
        for step in comm.steps(STEPS):
            if step == 1:
                only = Node()
                near.add(only)
            comm.barrier()
        return len(near)

    assert tg.run(program, tasks=1, progress="off", rehearse=1) == 1
    assert "an object of type Node is reachable only through weak references" in caplog.text


def test_a_thread_that_runs_across_steps_is_named_once(caplog):
    def program(comm):
        def watch():
            done.wait(60)

        done = threading.Event()
        thread = threading.Thread(target=watch)
        thread.start()
        try:
            for _ in comm.steps(3):
                comm.barrier()
        finally:
            done.set()
            thread.join()

    tg.run(program, tasks=2, progress="off", rehearse=1)
    assert caplog.text.count("(watch) runs across steps") == 1

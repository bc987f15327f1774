"""The beginning of a step of a loop program.

Most steps have nothing to do there, and begin within this module: no boundary is due, and no other rank has sent a
message. Every other step begins in `taskgraph.loops.run.steps`.
"""

from libc.stdint cimport INT64_MAX, int64_t

from taskgraph._native.messaging.mailbox cimport Mailbox


cdef class Count:
    """How far a loop is.

    Attributes
    ----------
    step
        The number of the step that runs, or that comes next.
    steps
        The number after that of the last step. None: the loop runs until the program leaves it.
    label
        The name of the loop for people.
    """
    cdef public int64_t step
    cdef public object steps
    cdef readonly str label

    def __init__(self, int64_t step=0, steps=0, str label=""):
        self.step, self.steps, self.label = step, steps, label

    def __str__(self):
        """Return the step for messages, or an empty string before and after a loop."""
        return "" if self.step == self.steps else f"step {self.step}" + (f" of {self.label}" if self.label else "")


cdef class StepIterator:
    """Counts the steps of a loop.

    A subclass defines ``begin_step()``, which begins the next step and returns its number, or raises StopIteration.

    Attributes
    ----------
    count : Count
        How far the loop is.
    """
    cdef readonly Count count
    cdef Mailbox mailbox        # asked before each step; None: call `begin_step`
    cdef int64_t last           # the last step that may begin without `begin_step`

    def __init__(self, Count count not None):
        self.count = count

    def __iter__(self):
        return self

    def __next__(self):
        cdef Count count = self.count
        if self.mailbox is not None and count.step < self.last and self.mailbox.may_begin_step():
            count.step += 1
            return count.step
        return self.begin_step()

    def ask_only(self, Mailbox mailbox):
        """From now on call `begin_step` only if the mailbox has a reason for it. None: call it before each step."""
        self.mailbox = mailbox
        self.last = INT64_MAX if self.count.steps is None else <int64_t>self.count.steps - 1

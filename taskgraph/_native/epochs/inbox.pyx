"""The messages that a rank has received for its member, and when they are handled.

Only the main thread handles messages. The transport delivers them from inside its waits, so one can arrive in the
middle of an action that sends or waits. It is then queued, so that nothing changes between two actions. Only while an
epoch runs is a message handled at once, inside the wait for values.
"""

cimport cython

from collections import deque


@cython.final
cdef class Inbox:
    """The inbox of one rank.

    Attributes
    ----------
    execute
        Executes actions.
    queue
        The events that wait, each with its arguments. An event reports a message to the member, and returns the
        actions that follow from it.
    release_copies
        Queues the copies of snapshots that were put aside and may now be stored. Returns True if anything is queued.
    is_computing
        Whether an epoch runs, so that messages are handled on arrival.
    is_committing
        Whether compiled code waits for a commit. A copy that only needs storing is then stored on arrival.
    """

    def __init__(self, execute):
        self.execute, self.queue = execute, deque()

    def handle(self, event, *details):
        """Handle a message at once during an epoch; else queue it."""
        if self.is_computing:
            self.execute(event(*details))
        else:
            self.queue.append((event, details))

    def handle_all(self):
        """Handle all queued messages, and the copies that need not wait any more."""
        while self.queue or self.release_copies():
            self.execute(self.next())

    def next(self):
        """Report the oldest queued message to the member. Return the actions that follow from it."""
        event, details = self.queue.popleft()
        return event(*details)

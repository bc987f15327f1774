"""The two processors of an update of replicated state (`taskgraph.core.tasks.replicated`)."""

cimport cython

from functools import partial
from types import MethodType


def reach_update(ins, outs):
    """Tell the other tasks that this one has run its processors before an update."""
    outs[0].put(0)


@cython.final
cdef class Update:
    """Makes an `UpdateCall` of an `Updatable`, unless another task of this process has."""
    cdef object state, name, function, epoch, number, copy, rng

    def __init__(self, state, call):
        self.state, self.name = state, state.id.name
        self.function, self.epoch, self.number, self.copy, self.rng = call

    @property
    def __name__(self):
        return "update"

    def repeat(self, epoch, function, name, copy, rng):
        """Serve another epoch, if that has the same arguments of `Context.update`. Return whether it has."""
        if not (function is self.function or (type(function) is MethodType and function == self.function)):
            return False
        if not (type(name) is str and name == self.name and copy is self.copy and rng is self.rng):
            return False
        self.epoch = epoch
        return True

    def __call__(self, tuple ins, outs):
        """`ins` begins with the end at which the tasks have met."""
        state, place = self.state, (self.epoch, self.number)
        if state.last_update == place:
            return
        state.saved = None
        if state.expected is not None:
            state.look_for_writes()
        function = partial(self.function, state.value, *[end.get(self.copy) for end in ins[1:]])
        if self.rng or state.is_seeded:
            function = state.seeded(function, place, self.rng)
        if state.references is not None and state.references.is_held:
            state.let_go()
        result = function() if state.stream is None else state.stream.call(function)
        state.last_update = place       # not earlier: an exception is that of each task, for its replay
        if state.expected is not None or (result is not None and result is not state.value):
            state.updated(result)

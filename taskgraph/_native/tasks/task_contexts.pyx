"""`Task.ctx`: how a task finds its own context.

The contexts are kept in a table, and not among the attributes of the task. Those belong to the program, which may use
the name ``ctx`` for something else, and all of them are its state.
"""

from cpython.long cimport PyLong_FromVoidPtr

from functools import partial
from weakref import ref

cdef dict contexts = {}     # by the address of a task, which need not be hashable: a weak reference to its context


def set_context(task, context):
    """Let ``task.ctx`` return `context`, for as long as the caller keeps that alive."""
    address = PyLong_FromVoidPtr(<void*>task)
    contexts[address] = ref(context, partial(_forget, address))


def _forget(address, weak):
    if contexts.get(address) is weak:       # else a new task has the same address
        del contexts[address]


cdef class ContextAttribute:
    """The descriptor of `Task.ctx`. It has no ``__set__``, so an attribute that the program assigns hides it."""

    def __get__(self, task, cls):
        weak = contexts.get(PyLong_FromVoidPtr(<void*>task))
        context = None if weak is None else weak()
        if context is None:     # also for the class itself, or a data class would take this for its field's default
            message = f"{cls.__name__!r} object has no attribute 'ctx' before its method init is called"
            raise AttributeError(message, name="ctx", obj=task)
        return context

"""Give each task its own state of the global random generators, as if it had a process to itself.

All code of a task runs between `Stream.enter` and `Stream.exit`. Its states stay in the generators until another task
runs, so a rank with one task never copies them. The streams also count these calls, which tells others when objects may
have changed.
"""

cimport cython
from cpython.bytearray cimport PyByteArray_AS_STRING
from libc.stdint cimport uint64_t, uintptr_t
from libc.string cimport memcmp, memcpy

cdef enum:
    EDGE = 64

cdef uint64_t turn = 0


cdef uint64_t current_turn() noexcept:
    """Return a number that changes whenever code of any task runs."""
    return turn


def next_turn():
    """Note that objects may have changed, although no task has run."""
    global turn
    turn += 1


@cython.final
cdef class Region:
    """Memory that holds the state of a generator. `owner` keeps it alive."""
    cdef char* memory
    cdef Py_ssize_t size
    cdef object owner

    def __init__(self, uintptr_t address, Py_ssize_t size, owner):
        self.memory, self.size, self.owner = <char*>address, size, owner

    cdef bint differs_from(self, const char* state) noexcept:
        """Compare only the ends: they have the position, and words that each seed and each new block changes."""
        cdef Py_ssize_t last = self.size - EDGE
        if last < EDGE:
            return memcmp(state, self.memory, self.size) != 0
        return memcmp(state, self.memory, EDGE) != 0 or memcmp(state + last, self.memory + last, EDGE) != 0

    def take(self):
        """Return a copy of the memory."""
        return bytearray(self.memory[:self.size])

    def restore(self, bytearray state not None):
        """Write back what `take` has returned."""
        memcpy(self.memory, PyByteArray_AS_STRING(state), self.size)


@cython.final
cdef class Switch:
    """The generators of a process. `python` is that of the module `random`, or None if streams have no states.

    Attributes
    ----------
    sources : list
        Each is a `Region`, or another object with its two methods.
    idle : Stream
        The stream for code whose draws must not affect any task, because timing decides when it runs.
    lock
        Held during each call, if ranks are threads.
    """

    def __init__(self, python):
        self.sources, self.python = [], None if python is None else python.__dict__


@cython.final
cdef class Stream:
    """One state of each source of a switch. It begins with those that they have now.

    Attributes
    ----------
    has_moved : bool
        Set when `store` finds a change.
    calls : int
        Changes whenever code of this stream's task runs.
    references : References
        Those to the task's objects, which let go before its code runs.
    """

    def __init__(self, Switch switch not None):
        if switch.running is not None:
            switch.running.store()
        self.switch, self.states = switch, [source.take() for source in switch.sources]
        self.spare = None if switch.python is None else switch.python["gauss_next"]
        switch.running = self

    def call(self, function, *arguments):
        """Call a function with this stream."""
        cdef Stream outer
        cdef Switch switch = self.switch
        if switch.lock is not None:
            switch.lock.acquire()
        try:
            outer = switch.running if switch.depth else None
            self.enter()
            try:
                return function(*arguments)
            finally:
                self.exit()
                if outer is not None:
                    outer.install()
        finally:
            if switch.lock is not None:
                switch.lock.release()

    def visit(self, function):
        """Call a function with this stream that runs no code of its task, and so changes none of its objects."""
        global turn
        cdef uint64_t before = turn
        references, self.references = self.references, None
        try:
            return self.call(function)
        finally:
            turn, self.calls, self.references = before, self.calls - 1, references

    def call_apart(self, function, *arguments):
        """Call code of this stream's task with the idle stream."""
        try:
            if self.references is not None:
                self.references.let_go()
            return self.switch.idle.call(function, *arguments)
        finally:
            self.calls += 1
            next_turn()

    def is_still(self):
        """Return True if nothing has been drawn since `has_moved` was cleared."""
        if not self.has_moved:
            self.store()
        return not self.has_moved

    cdef int enter(self) except -1:
        if self.references is not None and self.references.is_held:
            self.references.let_go()
        if self.switch.lock is not None:
            self.switch.lock.acquire()
        self.switch.depth += 1
        if self.switch.running is not self:
            self.install()
        return 0

    cdef int exit(self) except -1:
        global turn
        self.switch.depth -= 1
        self.calls += 1
        turn += self is not self.switch.idle
        if self.switch.lock is not None:
            try:
                if not self.switch.depth:   # only this thread can read the generators that each thread has for itself
                    self.switch.idle.install()
            finally:
                self.switch.lock.release()
        return 0

    cdef int install(self) except -1:
        cdef Py_ssize_t at
        cdef Switch switch = self.switch
        if switch.running is self:
            return 0
        switch.running.store()
        for at in range(len(switch.sources)):
            source = switch.sources[at]
            if type(source) is Region:
                memcpy((<Region>source).memory, PyByteArray_AS_STRING(self.states[at]), (<Region>source).size)
            else:
                source.restore(self.states[at])
        if self.spare is not switch.running.spare:
            switch.python["gauss_next"] = self.spare
        switch.running = self
        return 0

    cpdef int store(self) except -1:
        """Bring `states` up to date, if they are in the generators."""
        cdef Py_ssize_t at
        cdef char* memory
        cdef Switch switch = self.switch
        if switch.running is not self or switch.python is None:
            return 0
        for at in range(len(switch.sources)):
            source = switch.sources[at]
            if type(source) is Region:
                memory = PyByteArray_AS_STRING(self.states[at])
                if (<Region>source).differs_from(memory):
                    memcpy(memory, (<Region>source).memory, (<Region>source).size)
                    self.has_moved = True
            else:
                state, self.states[at] = self.states[at], source.take()
                self.has_moved = self.has_moved or state != self.states[at]
        if switch.python["gauss_next"] is not self.spare:
            self.spare, self.has_moved = switch.python["gauss_next"], True
        return 0

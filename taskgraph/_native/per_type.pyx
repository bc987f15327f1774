"""Remember what a function has returned for classes. A walk asks this several times for each object."""

import weakref
from functools import partial

cimport cython

cdef object caches = weakref.WeakSet()


@cython.final
cdef class PerType:
    """A function of a class that is called once for each. This keeps no class alive."""
    cdef object find
    cdef dict known         # by the address of each class
    cdef dict ends          # the weak references that remove an entry, before another class can get the address
    cdef object __weakref__

    def __init__(self, find):
        self.find, self.known, self.ends = find, {}, {}
        caches.add(self)

    def __call__(self, cls):
        cdef object key = <size_t><void*>cls
        try:
            return self.known[key]
        except KeyError:
            pass
        self.known[key] = found = self.find(cls)
        self.ends[key] = weakref.ref(cls, partial(remove, self.known, self.ends, key))
        return found


def remove(known, ends, key, ended):
    known.pop(key, None)
    ends.pop(key, None)


def forget_all():
    """Let each such function be called again."""
    for cache in list(caches):
        (<PerType>cache).known.clear()

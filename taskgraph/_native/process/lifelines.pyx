"""Tell the keeper of a host at once that a rank begins to die.

Each rank holds a robust mutex in shared memory, its lifeline, as long as it lives. When its process dies, the kernel
gives the mutex to a thread of the keeper that waits for it. This happens before the kernel frees the memory of the
process, which can take long.

This only wakes the keeper, which then looks at the process itself. So nothing depends on whether it works.
"""

from libc.stdlib cimport free, malloc

cdef extern from "<pthread.h>" nogil:
    ctypedef struct pthread_t:
        pass
    ctypedef struct pthread_attr_t:
        pass
    ctypedef struct pthread_mutex_t:
        pass
    ctypedef struct pthread_mutexattr_t:
        pass
    int PTHREAD_PROCESS_SHARED, PTHREAD_MUTEX_ROBUST, PTHREAD_CREATE_DETACHED
    int pthread_attr_init(pthread_attr_t*)
    int pthread_attr_setdetachstate(pthread_attr_t*, int)
    int pthread_attr_setstacksize(pthread_attr_t*, size_t)
    int pthread_create(pthread_t*, const pthread_attr_t*, void* (*)(void*) noexcept nogil, void*)
    int pthread_mutexattr_init(pthread_mutexattr_t*)
    int pthread_mutexattr_setpshared(pthread_mutexattr_t*, int)
    int pthread_mutexattr_setrobust(pthread_mutexattr_t*, int)
    int pthread_mutex_init(pthread_mutex_t*, const pthread_mutexattr_t*)
    int pthread_mutex_lock(pthread_mutex_t*)
    int pthread_mutex_unlock(pthread_mutex_t*)

cdef extern from "<errno.h>" nogil:
    int EOWNERDEAD

cdef extern from "<unistd.h>" nogil:
    ssize_t write(int, const void*, size_t)

cdef enum:
    STACK = 65536           # bytes

cdef struct Lifeline:
    pthread_mutex_t mutex
    int is_held

cdef struct Waiting:
    Lifeline* line
    int descriptor

cdef list kept = []         # memory that a waiting thread may still use
cdef list held = []         # the memory and the position of each lifeline that this process holds


cdef Lifeline* lifeline(memory, Py_ssize_t at) except NULL:
    """Return the lifeline at a position in a buffer. The caller must keep the buffer."""
    cdef unsigned char[::1] view = memory
    if not 0 <= at <= view.shape[0] - <Py_ssize_t>sizeof(Lifeline):
        raise ValueError(f"{view.shape[0]} bytes are too few for a lifeline at {at}")
    return <Lifeline*>&view[at]


def hold(memory, Py_ssize_t at):
    """Hold a lifeline until the calling thread ends or holds another one, or its process dies.

    Parameters
    ----------
    memory
        A writable buffer that is shared with the keeper.
    at
        The position of the lifeline in it, a multiple of 8: the first of 64 bytes that are zero.
    """
    cdef Lifeline* line = lifeline(memory, at)
    cdef pthread_mutexattr_t attributes
    pthread_mutexattr_init(&attributes)
    pthread_mutexattr_setpshared(&attributes, PTHREAD_PROCESS_SHARED)
    pthread_mutexattr_setrobust(&attributes, PTHREAD_MUTEX_ROBUST)
    pthread_mutex_init(&line.mutex, &attributes)
    line.is_held = pthread_mutex_lock(&line.mutex) == 0
    # The kernel follows a list through the mutexes that a thread holds, so each stays mapped until it is unlocked.
    for earlier in held.copy():
        if pthread_mutex_unlock(&lifeline(earlier[0], earlier[1]).mutex) == 0:
            held.remove(earlier)
    held.append((memory, at))


def write_on_death(memory, Py_ssize_t at, int descriptor):
    """Write a byte to a file descriptor, which must stay open, when the rank that holds a lifeline dies.

    Returns
    -------
    bool
        False if no rank holds it, or no thread can be started.
    """
    cdef Lifeline* line = lifeline(memory, at)
    cdef Waiting* waiting
    cdef pthread_attr_t attributes
    cdef pthread_t thread
    if not line.is_held:
        return False
    kept.append(memoryview(memory))
    waiting = <Waiting*>malloc(sizeof(Waiting))
    if waiting == NULL:
        raise MemoryError
    waiting.line, waiting.descriptor = line, descriptor
    pthread_attr_init(&attributes)
    pthread_attr_setdetachstate(&attributes, PTHREAD_CREATE_DETACHED)
    pthread_attr_setstacksize(&attributes, STACK)
    if pthread_create(&thread, &attributes, wait, waiting) != 0:
        free(waiting)
        return False
    return True


cdef void* wait(void* argument) noexcept nogil:
    cdef Waiting* waiting = <Waiting*>argument
    if pthread_mutex_lock(&waiting.line.mutex) == EOWNERDEAD:
        write(waiting.descriptor, b"\0", 1)
    free(waiting)
    return NULL

"""The memory of large values.

Arrays of `POOLED_BYTES` and more get their memory from a pool, through the allocator interface of NumPy (NEP 49). They
own it like any other array, and it returns to the pool with the last reference. New memory for an array of 64 MiB costs
more in page faults than its transfer.
"""

from cpython.ref cimport Py_INCREF, PyObject
from libc.stdint cimport uint64_t
from libc.stdlib cimport free, malloc, realloc
from libc.string cimport memcpy, memset
from posix.stdlib cimport posix_memalign
cimport numpy as cnp

from taskgraph._native.memory.memory_handler cimport PyDataMem_SetHandler, PyDataMemAllocator, memory_handler
from taskgraph._native.thresholds cimport POOLED_BYTES

cnp.import_array()

cdef extern from "<sys/mman.h>" nogil:
    void* mmap(void* address, size_t length, int protection, int flags, int fd, long offset)
    int munmap(void* address, size_t length)
    int madvise(void* address, size_t length, int advice)
    int PROT_READ, PROT_WRITE, MAP_PRIVATE, MAP_ANONYMOUS, MADV_HUGEPAGE
    void* MAP_FAILED

cdef extern from "numpy/arrayobject.h":
    object PyArray_Empty(int ndim, cnp.npy_intp* shape, cnp.PyArray_Descr* steals_dtype, bint fortran)

cdef enum:
    CACHE_LINE = 64         # the alignment of PyTorch's tensors, on which the rounding of some kernels depends
    PAGE = 4096
    HUGE = 2097152
    MAX_BLOCKS = 1024

cdef struct Block:
    void* memory
    size_t capacity
    bint idle
    uint64_t since          # value of `times_idled` when it became idle

cdef Block blocks[MAX_BLOCKS]
cdef int num_blocks = 0
cdef size_t live_bytes = 0
cdef size_t peak_bytes = 0
cdef size_t idle_bytes = 0
cdef uint64_t times_idled = 0
cdef bint is_bypassed = False
cdef void* given = NULL     # what NumPy gets for its next array; protected by the GIL

# The thread of `transport.progress` allocates without the GIL, so the blocks have a lock of their own.
cdef extern from * nogil:
    """
    #include <pthread.h>
    static pthread_mutex_t tg_pool_mutex = PTHREAD_MUTEX_INITIALIZER;
    static void tg_lock(void) { pthread_mutex_lock(&tg_pool_mutex); }
    static void tg_unlock(void) { pthread_mutex_unlock(&tg_pool_mutex); }
    """
    void lock "tg_lock"() noexcept
    void unlock "tg_unlock"() noexcept
    int pthread_atfork(void (*before)() noexcept, void (*in_parent)() noexcept, void (*in_child)() noexcept)

pthread_atfork(lock, unlock, unlock)    # or a child could inherit the lock from a thread that it does not have


cdef int find(void* memory) noexcept nogil:
    cdef int i
    for i in range(num_blocks):
        if blocks[i].memory == memory:
            return i
    return -1


cdef void forget(int i) noexcept nogil:
    global num_blocks
    num_blocks -= 1
    blocks[i] = blocks[num_blocks]


cdef void* take(size_t size) noexcept nogil:
    """Use the smallest idle block that fits and wastes at most a quarter, or map a new one.

    The number of blocks is limited. If that many arrays are in use, further ones get memory from the C library.
    """
    global num_blocks, live_bytes, peak_bytes, idle_bytes
    cdef int i, best = -1
    cdef void* memory
    cdef size_t capacity = (size + PAGE - 1) // PAGE * PAGE
    if is_bypassed:
        return NULL if posix_memalign(&memory, CACHE_LINE, size) else memory
    for i in range(num_blocks):
        if blocks[i].idle and capacity <= blocks[i].capacity <= capacity + capacity // 4:
            if best < 0 or blocks[i].capacity < blocks[best].capacity:
                best = i
    if best < 0:
        if num_blocks == MAX_BLOCKS:
            trim(idle_bytes)
        if num_blocks == MAX_BLOCKS:
            return malloc(size)
        memory = mmap(NULL, capacity, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0)
        if memory == MAP_FAILED:
            return NULL
        if capacity >= HUGE:
            madvise(memory, capacity, MADV_HUGEPAGE)
        best = num_blocks
        num_blocks += 1
        blocks[best].memory = memory
        blocks[best].capacity = capacity
    else:
        idle_bytes -= blocks[best].capacity
    blocks[best].idle = False
    live_bytes += blocks[best].capacity
    peak_bytes = max(peak_bytes, live_bytes)
    return blocks[best].memory


cdef void trim(size_t surplus) noexcept nogil:
    """Return idle blocks to the system, oldest first, until `surplus` bytes are freed."""
    global idle_bytes
    cdef int i, oldest
    cdef size_t gone = 0
    while gone < surplus:
        oldest = -1
        for i in range(num_blocks):
            if blocks[i].idle and (oldest < 0 or blocks[i].since < blocks[oldest].since):
                oldest = i
        if oldest < 0:
            return
        munmap(blocks[oldest].memory, blocks[oldest].capacity)
        gone += blocks[oldest].capacity
        idle_bytes -= blocks[oldest].capacity
        forget(oldest)


cdef void put_back(void* memory) noexcept nogil:
    """Keep the block for the next array, unless the pool would exceed the most bytes ever used at once."""
    global live_bytes, idle_bytes, times_idled
    cdef int i = find(memory)
    if i < 0:
        free(memory)
        return
    times_idled += 1
    blocks[i].idle = True
    blocks[i].since = times_idled
    live_bytes -= blocks[i].capacity
    idle_bytes += blocks[i].capacity
    if is_bypassed:
        trim(idle_bytes)
    elif idle_bytes + live_bytes > peak_bytes + peak_bytes // 4:
        trim(idle_bytes + live_bytes - peak_bytes)


cdef void* allocate(size_t size) noexcept nogil:
    """Return memory for `new_array`, or NULL."""
    cdef void* memory
    if size < POOLED_BYTES:
        return malloc(size or 1)
    lock()
    memory = take(size)
    unlock()
    return memory


cdef void release(void* memory) noexcept nogil:
    """Free the memory of `allocate`."""
    lock()
    put_back(memory)
    unlock()


# ---- the allocator for NumPy ----

cdef void* pool_malloc(void* ctx, size_t size) noexcept:
    return allocate(size) if given == NULL else given


cdef void* pool_calloc(void* ctx, size_t count, size_t size) noexcept:
    cdef void* memory = pool_malloc(ctx, count * size)
    if memory != NULL and given == NULL:
        memset(memory, 0, count * size)
    return memory


cdef void* pool_realloc(void* ctx, void* old, size_t size) noexcept:
    cdef void* memory
    lock()
    cdef int i = find(old)
    cdef size_t before = 0 if i < 0 else blocks[i].capacity
    unlock()
    if i < 0:
        return realloc(old, size)
    memory = allocate(size)
    if memory != NULL:
        memcpy(memory, old, min(before, size))
        release(old)
    return memory


cdef void pool_free(void* ctx, void* memory, size_t size) noexcept:
    release(memory)


cdef object pooled = memory_handler(b"taskgraph", PyDataMemAllocator(
    ctx=NULL, malloc=pool_malloc, calloc=pool_calloc, realloc=pool_realloc, free=pool_free,
))


cdef ndarray new_array(int ndim, const int64_t* shape, object dtype, bint is_fortran, size_t nbytes, void* memory):
    """Create an array of `nbytes` bytes. It takes over `memory` from `allocate`; with NULL its content is undefined."""
    global given
    cdef bint from_pool = nbytes >= POOLED_BYTES or memory != NULL
    previous = PyDataMem_SetHandler(pooled) if from_pool else None
    try:
        given = memory
        Py_INCREF(dtype)
        return PyArray_Empty(ndim, <cnp.npy_intp*>shape, <cnp.PyArray_Descr*><PyObject*>dtype, is_fortran)
    finally:
        given = NULL
        if from_pool:
            PyDataMem_SetHandler(previous)


def bypass_pool(bint bypasses):
    """Choose whether large arrays come from `malloc`, and not from the pool.

    That pays if `malloc` keeps freed memory itself: the program can then use the same pages between two messages.
    """
    global is_bypassed
    lock()
    is_bypassed = bypasses
    if bypasses:
        trim(idle_bytes)
    unlock()


def pool_state():
    """Return the bytes used by arrays, the idle bytes in the pool, and the most bytes ever used at once."""
    return live_bytes, idle_bytes, peak_bytes

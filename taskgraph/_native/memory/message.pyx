"""The header of a message, and the memory that a value is received into.

Arrays of `POOLED_BYTES` and more get their memory from a pool, through the allocator interface of NumPy (NEP 49). They
own it like any other array, and it returns to the pool with the last reference. New memory for an array of 64 MiB costs
more in page faults than its transfer.
"""

from cpython.ref cimport Py_DECREF, Py_INCREF, Py_REFCNT, PyObject
from libc.stdint cimport int64_t, uint32_t, uint64_t
from libc.stdlib cimport free, malloc, realloc
from posix.stdlib cimport posix_memalign
from libc.string cimport memcpy, memset
cimport numpy as cnp
from numpy cimport ndarray

from taskgraph._native.memory.memory_handler cimport PyDataMem_SetHandler, PyDataMemAllocator, memory_handler
from taskgraph._native.thresholds cimport EAGER_BYTES, PIECEWISE_BYTES, POOLED_BYTES, REUSED_BYTES

cnp.import_array()

cdef extern from "<sys/mman.h>" nogil:
    void* mmap(void* address, size_t length, int protection, int flags, int fd, long offset)
    int munmap(void* address, size_t length)
    int madvise(void* address, size_t length, int advice)
    int PROT_READ, PROT_WRITE, MAP_PRIVATE, MAP_ANONYMOUS, MADV_HUGEPAGE
    void* MAP_FAILED

cdef extern from "numpy/arrayobject.h":
    PyObject* PyArray_DescrFromType(int number)
    object PyArray_Empty(int ndim, cnp.npy_intp* shape, cnp.PyArray_Descr* steals_dtype, bint fortran)
    bint PyDataType_REFCHK(cnp.PyArray_Descr* dtype)
    ctypedef struct PyArrayObject_fields:
        PyObject* weakreflist

cdef enum:
    CACHE_LINE = 64         # the alignment of PyTorch's tensors, on which the rounding of some kernels depends
    PAGE = 4096
    HUGE = 2097152
    MAX_BLOCKS = 1024

# ---- the pool, protected by the GIL: NumPy calls these functions with the GIL held ----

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


cdef int find(void* memory) noexcept:
    cdef int i
    for i in range(num_blocks):
        if blocks[i].memory == memory:
            return i
    return -1


cdef void forget(int i) noexcept:
    global num_blocks
    num_blocks -= 1
    blocks[i] = blocks[num_blocks]


cdef void* pool_malloc(void* ctx, size_t size) noexcept:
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


cdef void trim(size_t surplus) noexcept:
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


cdef void pool_free(void* ctx, void* memory, size_t size) noexcept:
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


cdef void* pool_calloc(void* ctx, size_t count, size_t size) noexcept:
    cdef void* memory = pool_malloc(ctx, count * size)
    if memory != NULL:
        memset(memory, 0, count * size)
    return memory


cdef void* pool_realloc(void* ctx, void* old, size_t size) noexcept:
    cdef int i = find(old)
    cdef size_t before
    cdef void* memory
    if i < 0:
        return realloc(old, size)
    before = blocks[i].capacity
    memory = pool_malloc(ctx, size)
    if memory != NULL:
        memcpy(memory, old, min(before, size))
        pool_free(ctx, old, before)
    return memory


cdef object pooled = memory_handler(b"taskgraph", PyDataMemAllocator(
    ctx=NULL, malloc=pool_malloc, calloc=pool_calloc, realloc=pool_realloc, free=pool_free,
))


def bypass_pool(bint bypasses):
    """Choose whether large arrays come from `malloc`, and not from the pool.

    That pays if `malloc` keeps freed memory itself: the program can then use the same pages between two messages.
    """
    global is_bypassed
    is_bypassed = bypasses
    if bypasses:
        trim(idle_bytes)


def pool_state():
    """Return the bytes used by arrays, the idle bytes in the pool, and the most bytes ever used at once."""
    return live_bytes, idle_bytes, peak_bytes


# ---- headers ----

cdef bint is_plain(ndarray array):
    """Return True if the memory of the array is its value: no references, no dtype with custom code.

    An array with an item size of 0 is not plain: NumPy changes the item size of such strings to one character.
    """
    return (
        cnp.PyArray_TYPE(array) < cnp.NPY_NTYPES_LEGACY
        and not PyDataType_REFCHK(cnp.PyArray_DESCR(array))
        and cnp.PyArray_ITEMSIZE(array) > 0
    )


cdef int describe(ndarray array, Header* header) except -1:
    """Fill in the header for an array, without the pickled dtype. A non-contiguous array is sent in C order."""
    cdef int number = cnp.PyArray_TYPE(array)
    cdef object builtin = cnp.PyArray_DescrFromType(number)
    header.kind = ARRAY
    header.frames = 0
    header.nbytes = cnp.PyArray_NBYTES(array)
    header.ndim = cnp.PyArray_NDIM(array)
    header.meta = 0
    header.flags = 0
    if cnp.PyArray_IS_F_CONTIGUOUS(array) and not cnp.PyArray_IS_C_CONTIGUOUS(array):
        header.flags = FORTRAN
    header.dtype = number
    if <PyObject*>builtin != <PyObject*>cnp.PyArray_DESCR(array):
        header.flags |= NAMED_DTYPE
    return 0


cdef size_t lead_bytes(const Header* header) noexcept nogil:
    """Return the number of bytes before the payload."""
    return sizeof(Header) + 8 * (<size_t>header.ndim + header.frames) + header.meta


cdef size_t head_bytes(const Header* header) noexcept nogil:
    """Return how many bytes of the payload are in the same message as the header."""
    if header.flags & INLINE:
        return header.nbytes
    if header.kind == ARRAY and header.nbytes <= PIECEWISE_BYTES:
        return EAGER_BYTES - lead_bytes(header)
    return 0


cdef int check(const Header* header, size_t received) except -1:
    """Raise ValueError if a header does not match its message."""
    cdef const int64_t* shape = <const int64_t*>(header + 1)
    cdef uint64_t total = 0
    cdef uint32_t i
    if received < sizeof(Header):
        raise ValueError(f"a message of {received} bytes has no header")
    if header.kind not in (ARRAY, OBJECT, CONTROL, COPY, BULK) or header.ndim > MAX_NDIM or header.frames > MAX_FRAMES:
        raise ValueError("a header has an invalid kind, number of dimensions or number of frames")
    if (header.frames == 0) != (header.kind == ARRAY) or (header.kind == CONTROL and header.frames != 1):
        raise ValueError("a header has a number of frames that does not match its kind")
    if header.meta > EAGER_BYTES or lead_bytes(header) > received:
        raise ValueError("a header is longer than its message")
    if lead_bytes(header) + head_bytes(header) != received:
        raise ValueError("the size of a message differs from its header")
    if not header.flags & INLINE and (header.nbytes <= head_bytes(header) or header.kind == CONTROL):
        raise ValueError("a header announces a separate payload, but has to include it")
    if header.flags & STREAMED and (header.kind != COPY or header.flags & INLINE):
        raise ValueError("a header announces a stream, but is not that of a long copy")
    for i in range(header.ndim):
        if shape[i] < 0:
            raise ValueError("a header has a negative size")
    for i in range(header.frames):
        if <uint64_t>shape[header.ndim + i] > header.nbytes - total:
            raise ValueError("the frames are longer than the payload")
        total += shape[header.ndim + i]
    if header.kind != ARRAY and total != header.nbytes:
        raise ValueError("the sizes of the frames do not add up to the payload")
    return 0


cdef ndarray empty(const Header* header, const int64_t* shape, object dtype):
    """Create the array that a header describes, with undefined content. It owns its memory."""
    cdef ndarray array
    cdef bint from_pool = header.nbytes >= POOLED_BYTES
    if dtype is None:
        if header.dtype >= cnp.NPY_NTYPES_LEGACY or header.dtype == cnp.NPY_OBJECT:
            raise ValueError(f"a header has the dtype number {header.dtype}, which does not exist")
        dtype = cnp.PyArray_DescrFromType(header.dtype)
    previous = PyDataMem_SetHandler(pooled) if from_pool else None
    try:
        Py_INCREF(dtype)
        array = PyArray_Empty(header.ndim, <cnp.npy_intp*>shape, <cnp.PyArray_Descr*><PyObject*>dtype,
                              (header.flags & FORTRAN) != 0)
    finally:
        if from_pool:
            PyDataMem_SetHandler(previous)
    if <uint64_t>cnp.PyArray_NBYTES(array) != header.nbytes:
        raise ValueError("shape and dtype of a header do not match the size of its payload")
    return array


cdef bint is_unreferenced(ndarray array) except -1:
    """Return True if the caller has the only reference to a small array of plain memory, not even a weak one exists.

    Arrays of references do not count, because they would keep other objects alive.
    """
    return (Py_REFCNT(array) == 1 and cnp.PyArray_NBYTES(array) <= REUSED_BYTES
            and (<PyArrayObject_fields*><PyObject*>array).weakreflist == NULL and is_plain(array))


cdef bint fits(ndarray array, const Header* header, const int64_t* shape) noexcept:
    """Return True if an array is like one that `empty` would create. User code may have changed its shape or flags."""
    cdef cnp.PyArray_Descr* dtype
    cdef int i
    if header.flags & (FORTRAN | NAMED_DTYPE) or cnp.PyArray_NDIM(array) != header.ndim:
        return False
    if not cnp.PyArray_CHKFLAGS(array, cnp.NPY_ARRAY_CARRAY | cnp.NPY_ARRAY_OWNDATA):
        return False
    if <uint64_t>cnp.PyArray_NBYTES(array) != header.nbytes or header.dtype >= cnp.NPY_NTYPES_LEGACY:
        return False
    for i in range(header.ndim):
        if cnp.PyArray_DIMS(array)[i] != shape[i]:
            return False
    dtype = <cnp.PyArray_Descr*>PyArray_DescrFromType(header.dtype)
    Py_DECREF(<object><PyObject*>dtype)                   # NumPy keeps another reference forever
    return cnp.PyArray_DESCR(array) == dtype


cdef ndarray copied(ndarray array, ndarray spare=None):
    """Copy a plain array into new memory, or into `spare` if it fits.

    A contiguous array keeps its memory order and its padding; other arrays become C-contiguous. The copy function of
    NumPy would leave the padding of structures undefined.
    """
    cdef Header header
    cdef ndarray ours = spare
    describe(array, &header)
    if ours is None or not fits(ours, &header, <int64_t*>cnp.PyArray_DIMS(array)):
        ours = empty(&header, <int64_t*>cnp.PyArray_DIMS(array), <object>cnp.PyArray_DESCR(array))
    if cnp.PyArray_IS_C_CONTIGUOUS(array) or cnp.PyArray_IS_F_CONTIGUOUS(array):
        memcpy(cnp.PyArray_DATA(ours), cnp.PyArray_DATA(array), header.nbytes)
    else:
        cnp.PyArray_CopyInto(ours, array)
    return ours


cdef ndarray empty_like(ndarray array):
    """Create an array like the copy of a plain one, with undefined content."""
    cdef Header header
    describe(array, &header)
    return empty(&header, <int64_t*>cnp.PyArray_DIMS(array), <object>cnp.PyArray_DESCR(array))


cdef ndarray empty_bytes(size_t nbytes):
    """Create a one-dimensional array of bytes. A large one gets its memory from the pool."""
    cdef Header header
    cdef int64_t shape = nbytes
    header.flags = 0
    header.dtype = cnp.NPY_UINT8
    header.ndim = 1
    header.nbytes = nbytes
    return empty(&header, &shape, None)

"""The header of a message, the pieces of its payload, and the arrays that a value is received into."""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from numpy cimport ndarray

cdef enum:
    MAX_FRAMES = 256        # most frames of a message
    MAX_NDIM = 64

cdef enum Kind:
    ARRAY = 1               # a NumPy array: dtype and shape in the header
    OBJECT = 2              # frames of a pickled object
    CONTROL = 3             # bytes from the worker of one rank to that of another
    COPY = 4                # frames of a copy of a snapshot
    BATCH = 5               # several messages with short values, each at a multiple of 8 bytes
    BULK = 6                # frames from the worker of one rank to that of another
    PART = 7                # some frames of an object that has too many for one message

cdef enum:
    BLOCKS = 1              # `channel` of a COPY whose receiver provides the memory


cdef enum Flag:
    INLINE = 1              # the payload is in the same message
    FORTRAN = 2             # column-major
    NAMED_DTYPE = 4         # `meta` is a pickled dtype; else `dtype` is a NumPy type number
    MORE = 8                # a control message or a PART continues in the next one
    PIECEMEAL = 16          # the payload is sent in smaller pieces, each as soon as it is copied
    NUMBER = 32             # a Python float or int, sent as an array without dimensions
    SCALAR = 64             # with NUMBER: a number of NumPy, such as the result of `array.sum()`
    STREAMED = 128          # the payload of a copy travels as a `Stream`

cdef struct Header:
    uint64_t channel        # key of the channel, or the topic of a control message
    uint64_t epoch
    uint64_t nbytes         # size of the payload, with all frames
    uint32_t generation
    uint32_t meta           # size of the pickled dtype in bytes
    uint32_t frames         # number of frame sizes that follow
    uint8_t kind
    uint8_t dtype
    uint8_t ndim
    uint8_t flags
# After the header: the shape (ndim numbers), the frame sizes, the pickled dtype, the payload if it is inline.

cdef struct Sizes:          # of the messages between two ranks, in bytes; both use the same
    size_t eager            # the longest message that begins with a header
    size_t held             # the longest one that may wait for others, to share an MPI message with them
    size_t piece            # the smallest piece of a payload that is copied
    size_t lent             # and of one that is sent from its own memory

cdef int describe(ndarray array, Header* header) except -1
cdef bint is_plain(ndarray array)
cdef bint is_dense(object value)
cdef size_t lead_bytes(const Header* header) noexcept nogil
cdef size_t head_bytes(const Header* header, const Sizes* sizes) noexcept nogil
cdef Sizes sizes_for(bint is_far) noexcept
cdef size_t piece_bytes(size_t nbytes, bint piecemeal, const Sizes* sizes) noexcept nogil
cdef const char* flaw(const Header* header, size_t received, const Sizes* sizes) noexcept nogil
cdef ndarray empty(const Header* header, const int64_t* shape, object dtype, void* memory=*)
cdef bint fits(ndarray array, const Header* header, const int64_t* shape) noexcept
cdef bint is_unreferenced(ndarray array) except -1
cdef ndarray copied(ndarray array, ndarray spare=*)
cdef ndarray empty_like(ndarray array)
cdef ndarray empty_bytes(size_t nbytes, void* memory=*)

cdef inline uint32_t buffers_of(const Header* header) noexcept nogil:
    """Return how many buffers the payload has: an array, or its frames."""
    return 1 if header.kind == ARRAY else header.frames

cdef inline size_t buffer_bytes(const Header* header, uint32_t index) noexcept nogil:
    """Return the size of one of them. The header has to lie in its message."""
    return header.nbytes if header.kind == ARRAY else (<const uint64_t*>(header + 1))[header.ndim + index]

"""The header of a message, and the memory that a value is received into."""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from numpy cimport ndarray

cdef enum:
    MAX_FRAMES = 256        # most frames of a pickled object
    MAX_NDIM = 64

cdef enum Kind:
    ARRAY = 1               # a NumPy array: dtype and shape in the header
    OBJECT = 2              # frames of a pickled object
    CONTROL = 3             # bytes from the worker of one rank to that of another
    COPY = 4                # frames of a copy of a snapshot
    BATCH = 5               # several messages with short values, each at a multiple of 8 bytes
    BULK = 6                # frames from the worker of one rank to that of another

cdef enum:
    BLOCKS = 1              # `channel` of a COPY whose receiver provides the memory


cdef enum Flag:
    INLINE = 1              # the payload is in the same message
    FORTRAN = 2             # column-major
    NAMED_DTYPE = 4         # `meta` is a pickled dtype; else `dtype` is a NumPy type number
    MORE = 8                # a control message continues in the next one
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

cdef int describe(ndarray array, Header* header) except -1
cdef bint is_plain(ndarray array)
cdef size_t lead_bytes(const Header* header) noexcept nogil
cdef size_t head_bytes(const Header* header) noexcept nogil
cdef int check(const Header* header, size_t received) except -1
cdef ndarray empty(const Header* header, const int64_t* shape, object dtype)
cdef bint fits(ndarray array, const Header* header, const int64_t* shape) noexcept
cdef bint is_unreferenced(ndarray array) except -1
cdef ndarray copied(ndarray array, ndarray spare=*)
cdef ndarray empty_like(ndarray array)
cdef ndarray empty_bytes(size_t nbytes)

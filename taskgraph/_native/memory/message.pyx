"""The header of a message, the pieces of its payload, and the arrays that a value is received into."""

from cpython.ref cimport Py_DECREF, Py_REFCNT, PyObject
from libc.stdint cimport int64_t, uint32_t, uint64_t
from libc.string cimport memcpy
cimport numpy as cnp
from numpy cimport ndarray

from taskgraph._native.memory.pool cimport new_array
from taskgraph._native.thresholds cimport (
    EAGER_BYTES, FAR_BYTES, FAR_PIECE_BYTES, HELD_BYTES, LEAST_PIECE_BYTES, MESSAGE_BYTES, MOST_PIECE_BYTES,
    PIECEWISE_BYTES, REUSED_BYTES,
)

cnp.import_array()

cdef extern from "numpy/arrayobject.h":
    PyObject* PyArray_DescrFromType(int number)
    bint PyDataType_REFCHK(cnp.PyArray_Descr* dtype)
    ctypedef struct PyArrayObject_fields:
        PyObject* weakreflist

cdef enum:
    MANY_PIECES = 64        # most pieces of a huge array, because each MPI poll takes longer with more requests
    FEW_PIECES = 16         # the same if it is not copied


cdef bint is_plain(ndarray array):
    """Return True if the memory of the array is its value: no references, no dtype with custom code.

    An array with an item size of 0 is not plain: NumPy changes the item size of such strings to one character.
    """
    return (
        cnp.PyArray_TYPE(array) < cnp.NPY_NTYPES_LEGACY
        and not PyDataType_REFCHK(cnp.PyArray_DESCR(array))
        and cnp.PyArray_ITEMSIZE(array) > 0
    )


cdef bint is_dense(object value):
    """Return True for a plain array whose elements lie one after the other."""
    return (type(value) is ndarray and is_plain(<ndarray>value)
            and (cnp.PyArray_IS_C_CONTIGUOUS(<ndarray>value) or cnp.PyArray_IS_F_CONTIGUOUS(<ndarray>value)))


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


cdef size_t head_bytes(const Header* header, const Sizes* sizes) noexcept nogil:
    """Return how many bytes of the payload are in the same message as the header."""
    if header.flags & INLINE:
        return header.nbytes
    if header.kind == ARRAY and header.nbytes <= PIECEWISE_BYTES:
        return sizes.eager - lead_bytes(header)
    return 0


cdef Sizes sizes_for(bint is_far) noexcept:
    """Return the sizes that suit the way to a rank of the same host, or of another one."""
    if is_far:
        return Sizes(eager=FAR_BYTES, held=FAR_BYTES // 2, piece=FAR_PIECE_BYTES, lent=FAR_PIECE_BYTES)
    return Sizes(eager=EAGER_BYTES, held=HELD_BYTES, piece=LEAST_PIECE_BYTES, lent=MESSAGE_BYTES)


cdef size_t piece_bytes(size_t nbytes, bint piecemeal, const Sizes* sizes) noexcept nogil:
    """Return the most bytes to send in one message, if a frame or the rest of an array has `nbytes` bytes.

    Sender and receiver both call this, and have to get the same result. Between hosts, even a payload that is not
    copied goes in a few pieces. Within one long message a socket carries nothing else, so the handshake for the
    opposite direction would wait, and two ranks would take turns to send.
    """
    cdef size_t most
    if nbytes <= PIECEWISE_BYTES:
        return sizes.eager
    if not piecemeal:
        return min(max(nbytes // FEW_PIECES, sizes.lent), <size_t>MESSAGE_BYTES)
    most = max(min(nbytes // 8, <size_t>MOST_PIECE_BYTES), sizes.piece)
    return min(max(nbytes // MANY_PIECES, most), <size_t>MESSAGE_BYTES)


cdef const char* flaw(const Header* header, size_t received, const Sizes* sizes) noexcept nogil:
    """Return how a header contradicts its message, or NULL."""
    cdef const int64_t* shape = <const int64_t*>(header + 1)
    cdef uint64_t total = 0
    cdef uint32_t i
    if received < sizeof(Header):
        return "a message is shorter than a header"
    if header.kind not in (ARRAY, OBJECT, PART, CONTROL, COPY, BULK):
        return "a header has an invalid kind"
    if header.ndim > MAX_NDIM or header.frames > MAX_FRAMES:
        return "a header has too many dimensions or frames"
    if (header.frames == 0) != (header.kind == ARRAY) or (header.kind == CONTROL and header.frames != 1):
        return "a header has a number of frames that does not match its kind"
    if lead_bytes(header) > received:
        return "a header is longer than its message"
    if lead_bytes(header) + head_bytes(header, sizes) != received:
        return "the size of a message differs from its header"
    if not header.flags & INLINE and (header.nbytes <= head_bytes(header, sizes) or header.kind == CONTROL):
        return "a header announces a separate payload, but has to include it"
    if header.flags & STREAMED and (header.kind != COPY or header.flags & INLINE):
        return "a header announces a stream, but is not that of a long copy"
    for i in range(header.ndim):
        if shape[i] < 0:
            return "a header has a negative size"
    for i in range(header.frames):
        if <uint64_t>shape[header.ndim + i] > header.nbytes - total:
            return "the frames are longer than the payload"
        total += shape[header.ndim + i]
    if header.kind != ARRAY and total != header.nbytes:
        return "the sizes of the frames do not add up to the payload"
    return NULL


cdef ndarray empty(const Header* header, const int64_t* shape, object dtype, void* memory=NULL):
    """Create the array that a header describes. It owns its memory, which may be given (`pool.new_array`)."""
    cdef ndarray array
    if dtype is None:
        if header.dtype >= cnp.NPY_NTYPES_LEGACY or header.dtype == cnp.NPY_OBJECT:
            raise ValueError(f"a header has the dtype number {header.dtype}, which does not exist")
        dtype = cnp.PyArray_DescrFromType(header.dtype)
    array = new_array(header.ndim, shape, dtype, (header.flags & FORTRAN) != 0, header.nbytes, memory)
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


cdef ndarray empty_bytes(size_t nbytes, void* memory=NULL):
    """Create a one-dimensional array of bytes. A large one gets its memory from the pool."""
    cdef Header header
    cdef int64_t shape = nbytes
    header.flags = 0
    header.dtype = cnp.NPY_UINT8
    header.ndim = 1
    header.nbytes = nbytes
    return empty(&header, &shape, None, memory)


def copy_of_buffer(const unsigned char[::1] buffer not None):
    """Return a copy of some bytes, as an array. A ``bytearray`` would need new pages each time."""
    cdef ndarray copy = empty_bytes(buffer.shape[0])
    if buffer.shape[0]:
        memcpy(cnp.PyArray_DATA(copy), &buffer[0], buffer.shape[0])
    return copy

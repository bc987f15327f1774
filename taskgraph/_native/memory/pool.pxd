"""The memory of large values."""

from libc.stdint cimport int64_t
from numpy cimport ndarray

cdef void* allocate(size_t size) noexcept nogil
cdef void release(void* memory) noexcept nogil
cdef ndarray new_array(int ndim, const int64_t* shape, object dtype, bint is_fortran, size_t nbytes, void* memory)

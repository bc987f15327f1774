"""How NumPy gets the memory of arrays (NEP 49)."""

from cpython.mem cimport PyMem_Malloc
from cpython.pycapsule cimport PyCapsule_New
from libc.stdint cimport uint8_t
from libc.string cimport memset, strncpy

cdef extern from "numpy/arrayobject.h":
    ctypedef struct PyDataMemAllocator:
        void* ctx
        void* (*malloc)(void* ctx, size_t size) noexcept
        void* (*calloc)(void* ctx, size_t count, size_t size) noexcept
        void* (*realloc)(void* ctx, void* old, size_t size) noexcept
        void (*free)(void* ctx, void* old, size_t size) noexcept
    ctypedef struct PyDataMem_Handler:
        char name[127]
        uint8_t version
        PyDataMemAllocator allocator
    object PyDataMem_SetHandler(object handler)


cdef inline object memory_handler(const char* name, PyDataMemAllocator allocator):
    """Return an argument for `PyDataMem_SetHandler`. It lives as long as the process."""
    cdef PyDataMem_Handler* handler = <PyDataMem_Handler*>PyMem_Malloc(sizeof(PyDataMem_Handler))
    if handler == NULL:
        raise MemoryError
    memset(handler, 0, sizeof(PyDataMem_Handler))
    strncpy(handler.name, name, sizeof(handler.name) - 1)
    handler.version = 1
    handler.allocator = allocator
    return PyCapsule_New(handler, b"mem_handler", NULL)

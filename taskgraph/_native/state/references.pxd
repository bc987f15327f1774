from cpython.object cimport PyObject
from libc.stdint cimport uint64_t


cpdef enum Change:
    UNKNOWN = 0     # it may have state that no check reads
    WATCHED = 1     # a check sees each change, or each snapshot has its content
    NEVER = 2       # it only refers to other objects, as a tuple does


cdef class References

cdef class Reference:
    cdef References owner
    cdef object held, weak, cls
    cdef tuple parts
    cdef set places
    cdef Change change
    cdef bint is_loose, is_holder
    cdef list life
    cdef Py_ssize_t num_known      # of the references to the object
    cdef readonly size_t address
    cdef readonly bint has_ended
    cdef public bint has_records
    cdef public object label

    cpdef object get(self)


cdef class References:
    cdef object roots, pins
    cdef dict by_address
    cdef list new, loose, strong, todo
    cdef set routes
    cdef bint is_placing
    cdef readonly bint is_held
    cdef readonly list until_let_go
    cdef public object on_end

    cpdef Reference add(self, value, Change change)
    cpdef tuple frozen(self, values)
    cpdef int hold(self) except -1
    cpdef int let_go(self) except -1
    cdef int drop_ended(self) except -1
    cdef int end(self, Reference reference) except -1
    cpdef int place_new(self, ours=*) except -1
    cdef int search(self) except -1
    cdef bint visit_parts(self, holder, uint64_t place, int depth) except -1
    cdef bint visit(self, PyObject* part, uint64_t place, int depth) except -1


cdef inline bint stands_for(PyObject* entry, PyObject* value) noexcept:
    """Return whether an item of the result of `References.frozen` is this object, while the objects are held."""
    return entry == value or (
        type(<object>entry) is Reference and <PyObject*>(<Reference>entry).held == value
        and not (<Reference>entry).has_ended
    )


cdef bint stand_for(tuple entries, list values) noexcept
cdef bint are_alive(tuple entries) noexcept
cdef bint has_weak_references(PyObject* value) noexcept

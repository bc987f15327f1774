cimport numpy as cnp


cpdef enum Form:
    OTHER = 0
    NUMBER = 1      # a scalar of NumPy with at most 16 bytes, none of which is padding
    ARRAY = 2
    TUPLE = 3
    LIST = 4        # or a deque
    DICT = 5
    OBJECT = 6      # its attributes are its state


cdef extern from "numpy/arrayobject.h":
    void PyArray_ScalarAsCtype(object scalar, void* to)


cdef inline Form form_of(object value, object form_of_class) except *:
    """Return the form of a value. The most frequent ones need no call."""
    cdef object cls = type(value)
    if cls is tuple:
        return TUPLE
    if cls is dict:
        return DICT
    if cls is list:
        return LIST
    return ARRAY if cls is cnp.ndarray else <Form><int>form_of_class(cls)

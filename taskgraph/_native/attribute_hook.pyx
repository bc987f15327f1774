"""Change compiled types: call a function whenever an attribute is looked up, or replace one method.

Python does not let anybody replace the methods of a compiled type. For the hook, this replaces the slot of the type
that all lookups go through, also those of bytecode that has remembered a method. No object has to be found for that,
and each keeps its type.
"""

cdef extern from "Python.h":
    ctypedef object (*getattrofunc)(object, object)
    ctypedef struct PyTypeObject:
        getattrofunc tp_getattro
        unsigned long tp_flags
    unsigned long Py_TPFLAGS_IMMUTABLETYPE
    void PyType_Modified(PyTypeObject*)

cdef dict originals = {}    # what was in the slot of each type, as a number
cdef object hook = None


cdef object look_up(object value, object name):
    cdef size_t original = originals[type(value)]   # now, as another thread may call `remove_hook` during the hook
    hook(value, name)
    return (<getattrofunc>original)(value, name)


def add_hook(function, cls):
    """Call ``function(value, name)`` before each lookup in an object of a type or of its present subclasses.

    There is one function for all types.
    """
    global hook
    hook = function
    if cls not in originals:
        originals[cls] = <size_t>(<PyTypeObject*>cls).tp_getattro
        set_slot(<PyTypeObject*>cls, look_up)
    for one in cls.__subclasses__():
        add_hook(function, one)


def remove_hook():
    """Let all types look up attributes as before."""
    while originals:
        cls, original = originals.popitem()
        set_slot(<PyTypeObject*>cls, <getattrofunc><size_t>original)


cdef void set_slot(PyTypeObject* cls, getattrofunc function) noexcept:
    cls.tp_getattro = function
    PyType_Modified(cls)        # so that bytecode forgets what it has found in this type


def assign_attribute(owner, str name, value):
    """Do the same as `setattr`, also for a compiled class, which Python does not allow."""
    cdef PyTypeObject* cls = <PyTypeObject*>owner
    cdef bint is_immutable = isinstance(owner, type) and cls.tp_flags & Py_TPFLAGS_IMMUTABLETYPE
    if is_immutable:
        cls.tp_flags ^= Py_TPFLAGS_IMMUTABLETYPE
    try:
        setattr(owner, name, value)
    finally:
        if is_immutable:
            cls.tp_flags |= Py_TPFLAGS_IMMUTABLETYPE

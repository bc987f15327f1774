"""Read and write the attributes of an instance, and leave it as fast as it was.

CPython keeps attributes *inline*, in an array, until something asks for `__dict__`. From then on, a loop that assigns
them takes more than twice as long. No public function reads that array. With a Python that is unknown here, all
instances count as having a dictionary, which is slower but right.
"""

from cpython.object cimport Py_TYPE, PyObject, PyObject_GenericGetAttr, PyObject_GenericSetAttr, PyTypeObject

cdef extern from "Python.h":
    int delete_attribute "PyObject_GenericSetAttr"(object, object, PyObject*) except -1
    PyObject* _PyType_Lookup(PyTypeObject*, object)

cdef extern from *:
    """
    #if PY_VERSION_HEX >= 0x03100000 || defined(Py_GIL_DISABLED)
    #define inline_attributes(object, names, values) (-1)
    #else
    #ifndef Py_BUILD_CORE
    #define Py_BUILD_CORE 1
    #endif
    #undef _PyGC_FINALIZED
    #include "internal/pycore_dict.h"

    static int inline_attributes(PyObject* object, PyObject** names, PyObject** values) {
        PyTypeObject* type = Py_TYPE(object);
    #if PY_VERSION_HEX >= 0x030D0000
        if (!(type->tp_flags & Py_TPFLAGS_INLINE_VALUES) || _PyObject_GetManagedDict(object)) return -1;
        PyDictValues* array = _PyObject_InlineValues(object);
        if (!array->valid) return -1;
        int size = array->size, step = 1;
        const uint8_t* order = get_insertion_order_array(array);
    #else
        if (!(type->tp_flags & Py_TPFLAGS_MANAGED_DICT)) return -1;
    #if PY_VERSION_HEX >= 0x030C0000
        uintptr_t tagged = ((uintptr_t*)object)[-3];
        PyDictValues* array = tagged & 1 ? (PyDictValues*)(tagged + 1) : NULL;
    #else
        PyDictValues* array = ((PyDictValues**)object)[-4];
    #endif
        if (!array) return -1;
        int size = ((uint8_t*)array)[-2], step = -1;
        const uint8_t* order = (uint8_t*)array - 3;
    #endif
        PyDictUnicodeEntry* keys = DK_UNICODE_ENTRIES(((PyHeapTypeObject*)type)->ht_cached_keys);
        for (int at = 0; at < size; at++, order += step) {
            names[at] = keys[*order].me_key;
            values[at] = array->values[*order];
        }
        return size;
    }
    #endif
    """
    int inline_attributes(PyObject* value, PyObject** names, PyObject** values)


cdef int read_inline(PyObject* value, Inline* into) noexcept:
    """Borrow the names and values of the inline attributes, in order. Return their number, or -1 if none can be."""
    return inline_attributes(value, into.names, into.values)


cdef dict own_attributes(object value):
    """Return a copy of the `__dict__` of an object, or an empty dictionary. No hook of its class is called."""
    cdef Inline inline
    cdef dict found = {}    # made first, since a collection might run a finalizer that changes the attributes
    cdef int at, size = read_inline(<PyObject*>value, &inline)
    for at in range(size):
        found[<object>inline.names[at]] = <object>inline.values[at]
    try:
        return found if size >= 0 else dict(PyObject_GenericGetAttr(value, "__dict__"))
    except AttributeError:
        return found


def attributes_in(value, list slots):
    """Return the attributes of an object itself, given the names of its slots. No hook of its class is called."""
    cdef dict found = own_attributes(value)
    for name in slots:
        try:
            found[name] = PyObject_GenericGetAttr(value, name)
        except AttributeError:      # it was never assigned
            continue
    return found


cpdef bint set_inline(value, dict attributes) except -1:
    """Replace all attributes of an object. Return False, and do nothing, unless they are and can stay inline."""
    cdef Inline inline
    cdef PyObject* found
    if read_inline(<PyObject*>value, &inline) < 0:
        return False
    old = own_attributes(value)
    for name in [*old, *attributes]:
        found = _PyType_Lookup(Py_TYPE(value), name) if type(name) is str else NULL
        if type(name) is not str or (found != NULL and Py_TYPE(<object>found).tp_descr_set != NULL):
            return False
    for name in old:
        delete_attribute(value, name, NULL)
    for name, one in attributes.items():
        PyObject_GenericSetAttr(value, name, one)
    return True


def fill_instance(value, dict attributes):
    """Give its attributes to an instance that is being unpickled."""
    if not set_inline(value, attributes):
        PyObject_GenericGetAttr(value, "__dict__").update(attributes)

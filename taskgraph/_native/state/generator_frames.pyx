"""Read and write where a generator has stopped.

A generator keeps its variables, and the values that its expressions and loops still need, in its frame. Python lets
nobody copy them. The structure of a frame differs between all versions of Python.
"""

from cpython.object cimport PyObject

cdef extern from *:
    """
    #ifndef Py_BUILD_CORE
    #define Py_BUILD_CORE 1
    #endif
    #include "internal/pycore_frame.h"

    #if PY_VERSION_HEX >= 0x030E0000
    #include "internal/pycore_interpframe.h"
    #define frame_in(generator) (&((PyGenObject*)(generator))->gi_iframe)
    #define size_of(frame) ((int)((frame)->stackpointer - (frame)->localsplus))
    #define set_size(frame, size) ((frame)->stackpointer = (frame)->localsplus + (size))
    #define is_number_at(frame, at) PyStackRef_IsTaggedInt((frame)->localsplus[at])
    #define value_at(frame, at) \
        (PyStackRef_IsNull((frame)->localsplus[at]) ? NULL : PyStackRef_AsPyObjectBorrow((frame)->localsplus[at]))
    #define clear_at(frame, at) PyStackRef_CLEAR((frame)->localsplus[at])
    #define put_at(frame, at, value) \
        ((frame)->localsplus[at] = (value) ? PyStackRef_FromPyObjectNew(value) : PyStackRef_NULL)
    #else
    #define frame_in(generator) ((_PyInterpreterFrame*)((PyGenObject*)(generator))->gi_iframe)
    #define size_of(frame) ((frame)->stacktop)
    #define set_size(frame, size) ((frame)->stacktop = (size))
    #define is_number_at(frame, at) 0
    #define value_at(frame, at) ((frame)->localsplus[at])
    #define clear_at(frame, at) Py_CLEAR((frame)->localsplus[at])
    #define put_at(frame, at, value) ((frame)->localsplus[at] = Py_XNewRef(value))
    #endif
    #define state_in(generator) (((PyGenObject*)(generator))->gi_frame_state)
    #define error_in(generator) (((PyGenObject*)(generator))->gi_exc_state.exc_value)
    #if PY_VERSION_HEX >= 0x030D0000
    #define next_in(frame) ((frame)->instr_ptr)
    #else
    #define next_in(frame) ((frame)->prev_instr)
    #endif
    #if PY_VERSION_HEX >= 0x030E0000
    #define function_of(frame) PyStackRef_AsPyObjectBorrow((frame)->f_funcobj)
    #define return_offset_in(frame) ((frame)->return_offset)
    #elif PY_VERSION_HEX >= 0x030C0000
    #define function_of(frame) ((frame)->f_funcobj)
    #define return_offset_in(frame) ((frame)->return_offset)
    #else
    #define function_of(frame) ((PyObject*)(frame)->f_func)
    static int no_offset;
    #define return_offset_in(frame) no_offset
    #endif
    #if PY_VERSION_HEX >= 0x030F0000
    #define keeps_numbers 1
    #define number_at(frame, at) PyStackRef_UntagInt((frame)->localsplus[at])
    #define put_number_at(frame, at, number) ((frame)->localsplus[at] = PyStackRef_TagInt(number))
    #else
    #define keeps_numbers 0
    #define number_at(frame, at) 0
    #define put_number_at(frame, at, number) ((void)(number))
    #endif
    #define start_of(code) (_PyCode_CODE((PyCodeObject*)(code)))
    """
    ctypedef struct _Py_CODEUNIT:
        pass
    ctypedef struct Frame "_PyInterpreterFrame":
        pass
    int size_of(Frame*)
    void set_size(Frame*, int)
    bint is_number_at(Frame*, int)
    bint keeps_numbers
    Py_ssize_t number_at(Frame*, int)
    void put_number_at(Frame*, int, Py_ssize_t)
    PyObject* value_at(Frame*, int)
    void clear_at(Frame*, int)
    void put_at(Frame*, int, PyObject*)
    Frame* frame_in(PyObject*)
    int state_in(PyObject*)
    PyObject* error_in(PyObject*)
    _Py_CODEUNIT* next_in(Frame*)
    PyObject* function_of(Frame*)
    int return_offset_in(Frame*)
    _Py_CODEUNIT* start_of(PyObject*)
    int FRAME_EXECUTING


def function_in(generator):
    """Return the function that has made a generator. It must not have ended."""
    if state_in(<PyObject*>generator) > FRAME_EXECUTING:
        raise ValueError("the generator has ended")
    return <object>function_of(frame_in(<PyObject*>generator))


def frame_of(generator):
    """Return where a generator has stopped, and its values.

    Returns
    -------
    tuple or None
        Position, places without a value, the values, and the exception that it handles. None: the generator has ended.
        Since Python 3.15, a loop over a sequence keeps its index as a bare number. Such a place `at` is listed as `~at`
        among those without a value.

    Raises
    ------
    ValueError
        The generator runs.
    """
    cdef PyObject* pointer = <PyObject*>generator
    cdef Frame* frame = frame_in(pointer)
    cdef int at, state = state_in(pointer)
    if state > FRAME_EXECUTING:
        return None
    if state == FRAME_EXECUTING:
        raise ValueError("it is running")
    position = next_in(frame) - start_of(<PyObject*>generator.gi_code), return_offset_in(frame), state
    values = values_in(frame)
    missing = []
    for at in range(size_of(frame)):
        if is_number_at(frame, at):
            missing.append(~at)
        elif value_at(frame, at) == NULL:
            missing.append(at)
    return position, missing, values, None if error_in(pointer) == NULL else <object>error_in(pointer)


cdef list values_in(Frame* frame):
    """Return the values of a frame, with None at the places without a value."""
    cdef int at
    cdef list values = []
    for at in range(size_of(frame)):
        if not is_number_at(frame, at):
            values.append(None if value_at(frame, at) == NULL else <object>value_at(frame, at))
        elif keeps_numbers:
            values.append(number_at(frame, at))
        else:
            raise ValueError("its frame holds an internal value of the interpreter")
    return values


def set_frame(generator, found):
    """Let a generator continue where another one of the same function has stopped.

    `found` is what `frame_of` has returned for the other one. This generator must not have ended.
    """
    cdef PyObject* pointer = <PyObject*>generator
    cdef Frame* frame = frame_in(pointer)
    cdef int at
    if found is None:
        generator.close()
        return
    if state_in(pointer) >= FRAME_EXECUTING:
        raise ValueError("the generator is running or has ended")
    (offset, return_offset, state), missing, values, error = found
    _old = values_in(frame)     # they may end only when the frame is complete
    for at in range(size_of(frame)):
        clear_at(frame, at)
    for at, value in enumerate(values):
        if ~at in missing:
            put_number_at(frame, at, value)
        else:
            put_at(frame, at, NULL if at in missing else <PyObject*>value)
    set_size(frame, <int>len(values))
    write_position(pointer, <PyObject*>generator.gi_code, offset, return_offset, state)
    write_error(pointer, <PyObject*>error)


cdef extern from *:
    """
    static void write_position(PyObject* generator, PyObject* code, Py_ssize_t offset, int return_offset, int state) {
        _PyInterpreterFrame* frame = frame_in(generator);
        next_in(frame) = start_of(code) + offset;
        return_offset_in(frame) = return_offset;
        state_in(generator) = state;
    }
    #define write_error(generator, error) Py_XSETREF(error_in(generator), Py_NewRef(error))
    """
    void write_error(PyObject*, PyObject*)
    void write_position(PyObject*, PyObject*, Py_ssize_t, int, int)

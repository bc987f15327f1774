"""Read and write where a generator has stopped.

A generator keeps its variables, and the values that its expressions and loops still need, in its frame. Python lets
nobody copy them. The structure of a frame differs between Python 3.11, 3.12 and 3.13.
"""

from cpython.object cimport PyObject
from cpython.ref cimport Py_INCREF, Py_XDECREF

cdef extern from *:
    """
    #ifndef Py_BUILD_CORE
    #define Py_BUILD_CORE 1
    #endif
    #include "internal/pycore_frame.h"

    #define frame_in(generator) ((_PyInterpreterFrame*)((PyGenObject*)(generator))->gi_iframe)
    #define state_in(generator) (((PyGenObject*)(generator))->gi_frame_state)
    #define error_in(generator) (((PyGenObject*)(generator))->gi_exc_state.exc_value)
    #if PY_VERSION_HEX >= 0x030D0000
    #define next_in(frame) ((frame)->instr_ptr)
    #else
    #define next_in(frame) ((frame)->prev_instr)
    #endif
    #if PY_VERSION_HEX >= 0x030C0000
    #define function_of(frame) ((frame)->f_funcobj)
    #define return_offset_in(frame) ((frame)->return_offset)
    #else
    #define function_of(frame) ((PyObject*)(frame)->f_func)
    static int no_offset;
    #define return_offset_in(frame) no_offset
    #endif
    #define start_of(code) (_PyCode_CODE((PyCodeObject*)(code)))
    """
    ctypedef struct _Py_CODEUNIT:
        pass
    ctypedef struct Frame "_PyInterpreterFrame":
        int stacktop
        PyObject** localsplus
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
        raise ValueError("it runs")
    position = next_in(frame) - start_of(<PyObject*>generator.gi_code), return_offset_in(frame), state
    missing = [at for at in range(frame.stacktop) if frame.localsplus[at] == NULL]
    return position, missing, values_in(frame), None if error_in(pointer) == NULL else <object>error_in(pointer)


cdef list values_in(Frame* frame):
    """Return the values of a frame, with None at the places without a value."""
    cdef int at
    return [None if frame.localsplus[at] == NULL else <object>frame.localsplus[at] for at in range(frame.stacktop)]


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
        raise ValueError("the generator runs or has ended")
    (offset, return_offset, state), missing, values, error = found
    _old = values_in(frame)     # they may end only when the frame is complete
    for at in range(frame.stacktop):
        Py_XDECREF(frame.localsplus[at])
        frame.localsplus[at] = NULL
    for at in range(len(values)):
        if at not in missing:
            Py_INCREF(values[at])
            frame.localsplus[at] = <PyObject*>values[at]
    frame.stacktop = <int>len(values)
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

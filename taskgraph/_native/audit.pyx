"""Tell one function of Python about the audit events that concern files.

Python cannot remove an audit hook, and calls it for each event, also for each ``id()``. So this one is compiled, and
leaves the events of other subjects after a look at their first letter.
"""

from cpython.object cimport PyObject
from libc.string cimport strcmp

cdef extern from "Python.h":
    ctypedef int (*Py_AuditHookFunction)(const char*, PyObject*, void*) except -1
    int PySys_AddAuditHook(Py_AuditHookFunction, void*) except -1
    int Py_IsInitialized()
    void* PyInterpreterState_Get()

cdef object listener = None


cdef bint concerns_files(const char* event) noexcept:
    if event[0] == b"o":
        return not (
            strcmp(event, "open") and strcmp(event, "os.remove") and strcmp(event, "os.rename")
            and strcmp(event, "os.truncate") and strcmp(event, "os.listdir") and strcmp(event, "os.scandir")
            and strcmp(event, "os.mkdir") and strcmp(event, "os.rmdir") and strcmp(event, "os.link")
            and strcmp(event, "os.symlink")
        )
    return event[0] == b"s" and not strcmp(event, "sqlite3.connect")


cdef int hook(const char* event, PyObject* arguments, void* interpreter) except -1:
    # The hook belongs to the process, and the listener to one interpreter, whose modules end before the hook does.
    if concerns_files(event) and Py_IsInitialized() and PyInterpreterState_Get() == interpreter:
        listener(event.decode("ascii"), <object>arguments)
    return 0


def listen(function):
    """From now on call ``function(event, arguments)`` for these events, in place of an earlier function."""
    global listener
    is_first, listener = listener is None, function
    if is_first:
        PySys_AddAuditHook(hook, PyInterpreterState_Get())

"""What CPython does not let Python code do: change compiled types, their objects, and the hooks of the interpreter."""

from cpython.object cimport PyObject
from libc.string cimport memcpy, strcmp

import sys
from io import TextIOWrapper

cdef extern from "Python.h":
    ctypedef object (*getattrofunc)(object, object)
    ctypedef int (*initproc)(PyObject*, PyObject*, PyObject*)
    ctypedef struct PyTypeObject:
        Py_ssize_t tp_basicsize
        Py_ssize_t tp_itemsize
        Py_ssize_t tp_dictoffset
        Py_ssize_t tp_weaklistoffset
        unsigned long tp_flags
        getattrofunc tp_getattro
        initproc tp_init
    unsigned long Py_TPFLAGS_IMMUTABLETYPE
    void PyType_Modified(PyTypeObject*)
    bint PyObject_GC_IsTracked(object)
    void PyObject_GC_Track(object)
    ctypedef int (*Py_AuditHookFunction)(const char*, PyObject*, void*) except -1
    int PySys_AddAuditHook(Py_AuditHookFunction, void*) except -1
    PyObject* PyEval_GetGlobals()
    int Py_IsInitialized()
    void* PyInterpreterState_Get()
    int PyGC_Disable()
    int PyGC_Enable()


# ---- the frames of other threads ----
#
# CPython creates the object of a frame when it is first asked for. In Python 3.11 that may start a garbage collection,
# whose finalizers let other threads run. If the frame returns meanwhile, its object points to freed memory, and
# `sys._current_frames` may also deadlock (https://github.com/python/cpython/issues/106883). These functions hold the
# GIL throughout, so no other thread sees that the collector is off, or turns it on.

def current_frames():
    """Return the innermost frame of each thread, like `sys._current_frames`."""
    cdef bint was_enabled = PyGC_Disable()
    try:
        return sys._current_frames()
    finally:
        if was_enabled:
            PyGC_Enable()


def stack_of(frame):
    """Return a frame of any thread and its callers, the innermost first. The stack of None is empty."""
    cdef bint was_enabled = PyGC_Disable()
    cdef list stack = []
    try:
        while frame is not None:
            stack.append(frame)
            frame = frame.f_back
        return stack
    finally:
        if was_enabled:
            PyGC_Enable()


# ---- attributes of compiled types ----
#
# The hook replaces the slot of the type that all lookups go through, also those of bytecode that has remembered a
# method. No object has to be found for that, and each keeps its type.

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


# ---- exchanging what two objects contain ----
#
# Python does not allow this for iterators, which only go forward, and needs long for a large dictionary.

cdef enum:
    LARGEST = 256           # bytes of such an object


def exchange(first, second):
    """Give each of two objects the content of the other. Two text files keep their attributes.

    Raises
    ------
    TypeError
        They are of different types, or objects of their type may have attributes, weak references, or any size. Or one
        is the `__dict__` of an object, which shares its keys with others.
    """
    cdef object cls = type(first)
    cdef PyTypeObject* kind = <PyTypeObject*><PyObject*>cls
    cdef Py_ssize_t size = kind.tp_basicsize - sizeof(PyObject)
    cdef char* one = <char*><PyObject*>first + sizeof(PyObject)
    cdef char* other = <char*><PyObject*>second + sizeof(PyObject)
    cdef char between[LARGEST]
    if cls is not type(second):
        raise TypeError(f"{cls.__name__} is not {type(second).__name__}")
    if cls is TextIOWrapper:        # its fields lie before these two
        size = min(kind.tp_dictoffset, kind.tp_weaklistoffset) - sizeof(PyObject)
        assert 0 < size <= LARGEST
    elif kind.tp_itemsize or kind.tp_dictoffset or kind.tp_weaklistoffset or size > LARGEST:
        raise TypeError(f"objects of type {cls.__name__} do not consist of their fields alone")
    if cls is dict and (last_of(one, size) != NULL or last_of(other, size) != NULL):    # `ma_values`
        raise TypeError("a dictionary shares its keys with others")
    memcpy(between, one, size)
    memcpy(one, other, size)
    memcpy(other, between, size)
    if cls is dict or cls is list:
        let_be_collected(first)
        let_be_collected(second)


cdef inline void* last_of(char* fields, Py_ssize_t size) noexcept:
    """Return the last field, which is a pointer."""
    return (<void**>(fields + size - sizeof(void*)))[0]


cdef void let_be_collected(object value):
    """Let the garbage collector look at a container. Python leaves out those that have never contained another one."""
    if not PyObject_GC_IsTracked(value):
        PyObject_GC_Track(value)


# ---- caches of functools ----

def remember(cached, arguments, keywords, result):
    """Let a function with a cache return `result` for these arguments, unless it has another one for them.

    The function is called once, while the cache refers to another function that returns the result.
    """
    cdef PyObject** words = <PyObject**><PyObject*>cached
    cdef PyObject* function = <PyObject*>cached.__wrapped__
    cdef Py_ssize_t at = 2, count = type(cached).__basicsize__ // sizeof(PyObject*)

    def known(*_arguments, **_keywords):
        return result

    while at < count and words[at] != function:
        at += 1
    if at == count:
        raise ValueError("the cache does not refer to its function")
    words[at] = <PyObject*>known
    try:
        cached(*arguments, **keywords)
    finally:
        words[at] = function


# ---- audit events that concern files, or make code of bytes ----
#
# Python cannot remove an audit hook, and calls it for each event, also for each `id()`. So this one is compiled, and
# leaves the events of other subjects after a look at their first letter.

cdef object listener = None


cdef bint concerns_files(const char* event) noexcept:
    if event[0] == b"o":
        return not (
            strcmp(event, "open") and strcmp(event, "os.remove") and strcmp(event, "os.rename")
            and strcmp(event, "os.truncate") and strcmp(event, "os.listdir") and strcmp(event, "os.scandir")
            and strcmp(event, "os.mkdir") and strcmp(event, "os.rmdir") and strcmp(event, "os.link")
            and strcmp(event, "os.symlink") and strcmp(event, "os.system")
        )
    return event[0] == b"s" and not (strcmp(event, "sqlite3.connect") and strcmp(event, "subprocess.Popen"))


cdef bint makes_code(const char* event) noexcept:
    if event[0] == b"c":
        return not strcmp(event, "code.__new__")
    return event[0] == b"m" and not strcmp(event, "marshal.loads")


cdef bint is_importing() except -1:
    cdef PyObject* names = PyEval_GetGlobals()
    return names != NULL and "importlib" in str((<object>names).get("__name__"))


cdef int audit_hook(const char* event, PyObject* arguments, void* interpreter) except -1:
    # The hook belongs to the process, and the listener to one interpreter, whose modules end before the hook does.
    if (concerns_files(event) or makes_code(event)) and Py_IsInitialized() and PyInterpreterState_Get() == interpreter:
        if not (makes_code(event) and is_importing()):      # an import checks the version by itself
            listener(event.decode("ascii"), <object>arguments)
    return 0


def listen(function):
    """From now on call ``function(event, arguments)`` for these events, in place of an earlier function."""
    global listener
    is_first, listener = listener is None, function
    if is_first:
        PySys_AddAuditHook(audit_hook, PyInterpreterState_Get())


# ---- the argument of the last SystemExit ----
#
# Python does not tell exit handlers with which status the process ends. The type itself cannot be replaced, because
# `except SystemExit` would then no longer catch what `sys.exit` raises. So this replaces its constructor.

cdef initproc original_init = NULL
cdef object noted = None


cdef int init_exit(PyObject* value, PyObject* arguments, PyObject* keywords) noexcept:
    global noted
    cdef tuple given = <tuple>arguments
    noted = given[0] if len(given) == 1 else given or None
    return original_init(value, arguments, keywords)


def note_exits():
    """Note the argument of each `SystemExit` from now on."""
    global original_init
    cdef PyTypeObject* cls = <PyTypeObject*><PyObject*>SystemExit
    if original_init == NULL:
        original_init, cls.tp_init = cls.tp_init, init_exit


def exit_argument():
    """Return the argument that was noted last, or None."""
    return noted


def forget_exit():
    """Forget the argument that was noted."""
    global noted
    noted = None

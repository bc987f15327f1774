"""Refer to the objects of a program without keeping them alive.

While taskgraph looks at a state, it *holds* the objects. Before the program runs again, it *lets go* of them, so that
each dies when the program drops it. The next use of any reference finds the survivors again:

- Most objects by a weak reference.
- An array that owns its memory by the handler of that memory, since NumPy cannot resize one with weak references.
- A list, a dictionary, a tuple and all else that has no weak references by its address, in one of the *places* where
  it was at first: an attribute, key or index of another survivor. No address is followed before it has been found
  there. An object that has moved counts as ended, so snapshots have it like a new one. A new object in the same place
  and at the same address counts as the old one with other content, which restores the same state.

An object is held all the time if it is in no place to begin with, such as one that only compiled code refers to. So is
one of the third kind to which anything else refers at first, since a copy could not take its place there.
"""

cimport cython
cimport numpy as cnp
from cpython.dict cimport PyDict_Next
from cpython.object cimport Py_TYPE, PyObject, PyTypeObject
from cpython.pycapsule cimport (
    PyCapsule_GetContext, PyCapsule_GetDestructor, PyCapsule_GetPointer, PyCapsule_New, PyCapsule_SetContext,
)
from cpython.ref cimport Py_DECREF, Py_INCREF
from libc.stdint cimport uint64_t

from taskgraph._native.state.instances cimport Inline, read_inline
from taskgraph._native.state.objects cimport mixed

from contextlib import suppress
from gc import get_referents
from types import FunctionType, MethodType, ModuleType
from weakref import getweakrefs, ref

cdef extern from "Python.h":
    Py_ssize_t Py_REFCNT(PyObject*)
    bint PyType_IS_GC(PyTypeObject*)
    bint PyType_SUPPORTS_WEAKREFS(PyTypeObject*)
    PyObject** _PyObject_GetDictPtr(object)
    void PyObject_CallFinalizer(object)
    void _PyWeakref_ClearRef(void*)

cdef extern from *:
    """
    #define handler_of(array) (((PyArrayObject_fields*)(array))->mem_handler)
    #define set_handler(array, handler) Py_SETREF(handler_of(array), Py_NewRef(handler))
    #define weak_references_of(object) ((PyObject**)((char*)(object) + Py_TYPE(object)->tp_weaklistoffset))
    """
    PyObject* handler_of(object array)
    void set_handler(object array, object handler)
    PyObject** weak_references_of(PyObject* value)

cnp.import_array()

cdef enum:
    DEPTH = 8       # of the places within a record
    TUPLES = -3     # in place of that: only so many tuples may lie between a holder and a place


@cython.final
cdef class Reference:
    """One object. `References.add` makes it.

    Attributes
    ----------
    address : int
        The id that the object has or had.
    has_records : bool
        Whether objects without a reference lie between this one and others.
    label
        Free for the caller.
    """

    cpdef object get(self):
        """Return the object, or None if it has ended."""
        if not self.owner.is_held:
            self.owner.hold()
        return self.held


@cython.final
cdef class References:
    """The objects of one state.

    Parameters
    ----------
    roots
        Returns some dictionaries, which have the first places. With None, all objects are held all the time.
    pins
        Returns whether an object that is in no place still counts when nothing else refers to it.

    Attributes
    ----------
    on_end
        Called with each reference whose object has ended.
    until_let_go : list
        Further containers of objects. `let_go` empties them.
    """

    def __init__(self, roots=None, pins=None):
        self.roots, self.pins, self.by_address, self.routes, self.is_held = roots, pins, {}, set(), True
        self.new, self.loose, self.strong, self.until_let_go = [], [], [], []

    cpdef Reference add(self, value, Change change):
        """Return the reference to an object. `change` matters only if the object has no weak references."""
        self.hold()
        cdef Reference found = self.by_address.get(<size_t><void*>value)
        if found is None:
            found = self.by_address[<size_t><void*>value] = Reference.__new__(Reference)
            found.owner, found.held, found.address = self, value, <size_t><void*>value
            self.new.append(found)
        found.change = change
        return found

    cpdef tuple frozen(self, values):
        """Return some objects in a form that keeps none alive whose end the program could notice."""
        if self.roots is None:
            return tuple(values)
        self.hold()
        return tuple([
            one if is_inert(one) else self.by_address.get(<size_t><void*>one) or self.add(one, change_of(one))
            for one in values
        ])

    def are_same(self, tuple frozen, values):
        """Return whether `frozen` was made of these very objects."""
        self.hold()
        return stand_for(frozen, list(values))

    def are_alive(self, tuple frozen):
        """Return whether none of the objects of which `frozen` was made has ended."""
        self.hold()
        return are_alive(frozen)

    cpdef int let_go(self) except -1:
        """Let the objects die when the program drops them."""
        cdef Reference one
        if not self.is_held or self.roots is None:
            return 0
        if self.new:
            self.place_new()
        while self.until_let_go:
            self.until_let_go.pop().clear()
        # A finalizer might use a reference, so none runs before all are in order.
        last = [one.held for one in self.loose]
        self.is_held = False
        for one in self.loose:
            one.cls, one.held = type(one.held) if one.places else None, None
        del last
        return 0

    cpdef int hold(self) except -1:
        """Find the objects that are still alive, and keep them so."""
        cdef Reference one
        cdef bint has_more = True
        if self.is_held:
            return 0
        self.is_held, self.todo = True, []
        for one in self.loose:
            if one.weak is not None:
                one.held = one.weak()
            elif one.life and Py_REFCNT(<PyObject*>one.address) > 0:
                one.held = <object><PyObject*>one.address
            if one.is_holder and one.held is not None:
                self.todo.append(one)
        self.search()
        while has_more:
            has_more = False
            for one in self.loose:
                if one.held is None or (one.parts is not None and not stand_for(one.parts, parts_of(one.held))):
                    has_more = self.end(one)
            for one in self.strong:
                if Py_REFCNT(<PyObject*>one.held) == 1:
                    has_more = self.end(one)
            if has_more:
                self.drop_ended()
        return 0

    def close(self):
        """Give all references up. They refer back to this object, so only a collection would free them otherwise."""
        self.roots, self.is_held, self.by_address = None, True, {}
        self.new, self.loose, self.strong = [], [], []

    def keep(self, value):
        """Hold an object all the time, if it might count as ended although it has only moved."""
        self.hold()
        cdef Reference one = self.by_address.get(<size_t><void*>value)
        if one is not None and not PyType_SUPPORTS_WEAKREFS(Py_TYPE(value)):
            one.is_loose, one.places = False, None
            self.new, self.loose = [[other for other in some if other is not one] for some in (self.new, self.loose)]

    def forget(self, references):
        """Let some objects count as ended, although they may still be garbage in a cycle."""
        self.hold()
        for one in references:
            if not (<Reference?>one).has_ended:
                self.end(one)
        self.drop_ended()

    cdef int drop_ended(self) except -1:
        for some in (self.new, self.loose, self.strong):
            some[:] = [one for one in some if not (<Reference>one).has_ended]
        return 0

    cdef int end(self, Reference reference) except -1:
        reference.has_ended, reference.held, reference.parts, reference.weak = True, None, None, None
        del self.by_address[reference.address]
        if self.on_end is not None:
            self.on_end(reference)
        return 1

    cpdef int place_new(self, ours=()) except -1:
        """Decide how each new object is found again. Do so before a restore takes any out of its place.

        `ours` are containers in which the caller has some of them.
        """
        cdef Reference one
        for one in self.new:    # the list grows
            if one.change == NEVER and not PyType_SUPPORTS_WEAKREFS(Py_TYPE(one.held)):
                one.parts = self.frozen(parts_of(one.held))
            one.places = set()
        self.todo, self.is_placing = self.loose.copy(), True
        try:
            self.search()
        finally:
            self.is_placing = False
        for part in get_referents(*ours, *self.until_let_go):
            if (one := self.by_address.get(<size_t><void*>part)) is not None:
                one.num_known += 1
        part = None
        for one in self.new:
            is_known = Py_REFCNT(<PyObject*>one.held) <= one.num_known + 1
            value = one.held
            one.is_loose = bool(one.places)
            if one.is_loose and cnp.PyArray_Check(value) and handler_of(value) != NULL:
                one.life = life_of(value)
            elif one.is_loose and PyType_SUPPORTS_WEAKREFS(Py_TYPE(value)):
                one.weak = ref(value)
            elif one.change == UNKNOWN or not (is_known and PyType_IS_GC(Py_TYPE(value))):
                one.is_loose = False
            if one.weak is not None or one.life is not None or not one.is_loose:
                one.places = one.parts = None
            if one.is_loose:
                self.loose.append(one)
            elif self.pins is None or not self.pins(value):
                self.strong.append(one)
        self.new = []
        return 0

    cdef int search(self) except -1:
        """Visit the parts of the roots, and those of the references in `todo`."""
        cdef Reference one
        cdef uint64_t at = 0
        for names in self.roots():
            at += 1
            self.visit_parts(names, at, TUPLES)
        for one in self.todo:   # the list grows
            if self.visit_parts(one.held, <uint64_t><size_t><void*>one, DEPTH if one.has_records else TUPLES):
                one.is_holder = True
        self.todo = None
        return 0

    cdef bint visit_parts(self, holder, uint64_t place, int depth) except -1:
        """Visit what an object refers to. Return whether any of that is found by its place."""
        cdef Inline inline
        cdef PyObject* key
        cdef PyObject* item
        cdef PyObject** own
        cdef Py_ssize_t at, position = 0
        cdef bint is_holder = False
        cdef int size = read_inline(<PyObject*>holder, &inline)
        cdef list parts = holder if type(holder) is list else []
        names = holder if isinstance(holder, dict) else None
        if names is not None:
            parts = [part for part in dict.keys(names) if PyType_IS_GC(Py_TYPE(part))]
        elif size >= 0:
            names = {<object>inline.names[at]: <object>inline.values[at] for at in range(size)}
        elif (own := _PyObject_GetDictPtr(holder)) != NULL and own[0] != NULL:
            names = <object>own[0]
        if cnp.PyArray_Check(holder):
            has_items = cnp.PyArray_ISOBJECT(holder) and cnp.PyArray_BASE(holder) == NULL
            parts = [holder.base, *(cnp.ndarray.ravel(holder, "K") if has_items else ())]
        elif type(holder) is not dict and type(holder) is not list:
            parts = get_referents(holder)
            if size >= 0 or isinstance(holder, dict):   # each reference counts once
                named = {<size_t><void*>part for part in dict.values(names)}
                parts = [None if <size_t><void*>part in named else part for part in parts]
        for at in range(len(parts)):
            if at < len(parts) and may_lead_on(parts[at]):
                is_holder |= self.visit(<PyObject*>parts[at], mixed(place, at), depth)
        while names is not None and PyDict_Next(names, &position, &key, &item):
            if may_lead_on(<object>item):
                at = hash(<object>key) if type(<object>key) is str or type(<object>key) is int else position
                is_holder |= self.visit(item, mixed(~place, at), depth)
        return is_holder

    cdef bint visit(self, PyObject* part, uint64_t place, int depth) except -1:
        cdef Reference found = None
        if Py_REFCNT(part) > 1 or not self.is_placing:  # else no reference holds it
            found = self.by_address.get(<size_t>part)
        value = <object>part
        if found is None:
            if not (depth > 0 or (depth < 0 and issubclass(type(value), (tuple, MethodType)))) or is_inert(value):
                return False
            if not (self.is_placing or place in self.routes):
                return False
            if not self.visit_parts(value, place, depth - 1 if depth > 0 else depth + 1):
                return False
            self.routes.add(place)
            return True
        if found.places is None:
            return False
        if not self.is_placing:
            if found.held is None and type(value) is found.cls and place in found.places:
                found.held = value
                if found.is_holder:
                    self.todo.append(found)
        elif not found.is_loose:
            if not found.places:
                self.todo.append(found)
            found.places.add(place)
            found.num_known += 1
        return not PyType_SUPPORTS_WEAKREFS(Py_TYPE(value))


def show(dict references, dict entries, bint is_held):
    """Make each object, or None, the first item of a list. Return the keys of the objects that have ended.

    The dictionaries have the same keys in the same order: one has tuples that begin with references, and one the lists.
    """
    cdef Py_ssize_t at = 0, other = 0
    cdef PyObject* key
    cdef PyObject* first
    cdef PyObject* entry
    cdef list ended = []
    while PyDict_Next(references, &at, &key, &first) and PyDict_Next(entries, &other, NULL, &entry):
        (<list?>entry)[0] = (<Reference?>(<tuple>first)[0]).get() if is_held else None
        if is_held and (<Reference>(<tuple>first)[0]).has_ended:
            ended.append(<object>key)
    return ended


cdef inline bint may_lead_on(value) noexcept:
    return PyType_IS_GC(Py_TYPE(value)) or PyType_SUPPORTS_WEAKREFS(Py_TYPE(value))


cdef bint is_inert(value) except -1:
    """Return whether an object is a number, a text, a tuple of those, or code."""
    if type(value) is tuple:
        for one in <tuple>value:
            if may_lead_on(one):
                return False
        return True
    return not may_lead_on(value) or issubclass(type(value), (type, ModuleType))


cdef Change change_of(value) except *:
    cls = type(value)
    return WATCHED if cls is list or cls is dict else NEVER if issubclass(cls, tuple) else UNKNOWN


cdef list parts_of(value):
    return get_referents(value) + [ref.__call__(value)] if isinstance(value, ref) else get_referents(value)


cdef bint stand_for(tuple entries, list values) noexcept:
    cdef Py_ssize_t at
    if len(entries) != len(values):
        return False
    for at in range(len(entries)):
        if not stands_for(<PyObject*>entries[at], <PyObject*>values[at]):
            return False
    return True


cdef bint are_alive(tuple entries) noexcept:
    for entry in entries:
        if type(entry) is Reference and (<Reference>entry).has_ended:
            return False
    return True


# ---- arrays ----

def resize(array, shape):
    """Resize an array in place. NumPy refuses one with weak references, which a view has before it gets its memory."""
    cdef PyObject** weak = weak_references_of(<PyObject*>array)
    cdef PyObject* first = weak[0]
    weak[0] = NULL
    try:
        cnp.ndarray.resize(array, shape, refcheck=False)
    finally:
        weak[0] = first


cdef list life_of(array):
    """Return a list that becomes empty when an array dies. The array gets a capsule of its own for the same handler."""
    handler = <object>handler_of(array)
    if PyCapsule_GetDestructor(handler) != end_of_life:
        context = [True], handler
        handler = PyCapsule_New(PyCapsule_GetPointer(handler, b"mem_handler"), b"mem_handler", end_of_life)
        Py_INCREF(context)
        PyCapsule_SetContext(handler, <void*>context)
        set_handler(array, handler)
    return (<tuple>PyCapsule_GetContext(handler))[0]


cdef void end_of_life(object capsule) noexcept:
    context = <tuple>PyCapsule_GetContext(capsule)
    del (<list>context[0])[:]
    Py_DECREF(context)


# ---- finalizers ----

cdef bint has_weak_references(PyObject* value) noexcept:
    return PyType_SUPPORTS_WEAKREFS(Py_TYPE(<object>value)) and weak_references_of(value)[0] != NULL


def has_finalizer(value):
    """Return whether code of the program or of a library runs when an object dies."""
    if type(getattr(type(value), "__del__", None)) is FunctionType:
        return True
    return any([get_referents(one) for one in getweakrefs(value)])


def finalize(value):
    """Do now what the death of an object does, so that nothing happens then."""
    PyObject_CallFinalizer(value)
    calls = [(one, one.__callback__) for one in getweakrefs(value) if issubclass(type(one), ref)]
    calls = [call for call in calls if call[1] is not None]
    for one, _ in calls:
        _PyWeakref_ClearRef(<void*>one)
    for one, callback in calls:
        with suppress(Exception):   # as Python ignores it
            callback(one)

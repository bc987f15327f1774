"""The calls of a communicator that programs make most often: sends, receives and `allreduce`, also for buffers.

A call takes about as long as one of mpi4py. So this is compiled, and handles the usual arguments itself: ranks and tags
that are plain numbers, and contiguous arrays. Any other argument goes to a method of the subclass.
"""

from libc.stdint cimport int64_t
from libc.string cimport memmove
cimport numpy as cnp
from numpy cimport ndarray

from taskgraph._native.messaging.mailbox cimport COLLECTIVES, Mailbox, TaskMessage
from taskgraph._native.memory.message cimport is_plain
from taskgraph._native.thresholds cimport LONG_ARRAY_BYTES

import copyreg
import operator

import numpy as np

from taskgraph.errors import UsageError

cnp.import_array()

cdef object add = np.add
cdef object plus = operator.add

cdef enum:
    ANY = -1                    # any source, any tag
    NOBODY = -2                 # MPI.PROC_NULL
    MOST_KNOWN = 32             # operations and datatypes that a communicator remembers


cdef class Placeholder:
    """Travels along the tree of a collective in place of a long value, which takes another way.

    Attributes
    ----------
    form
        Shape and dtype of an array, or None.
    """
    cdef readonly object form

    def __init__(self, form=None):
        self.form = form

    def __reduce__(self):
        return Placeholder, (self.form,)


cdef class NativeRequest:
    """A send or receive that may not be complete. It may stay open from one step to the next."""
    cdef public NativeComm _comm
    cdef public object _number          # of the open receive for its value or its acknowledgment, or None
    cdef public TaskMessage _message    # the value, if it has left the mailbox already
    cdef public object _buffer          # the buffer argument of an upper-case receive
    cdef public bint _receives, _is_open, _is_cancelled

    __slots__ = ("_comm", "_number", "_message", "_buffer", "_receives", "_is_open", "_is_cancelled")

    def __reduce__(self):
        fields = {name: getattr(self, name) for name in NativeRequest.__slots__}
        return copyreg.__newobj__, (type(self),), (vars(self), fields)

    def wait(self, status=None):
        """Wait until the request is complete, and close it. Return the received object."""
        return self.complete(status)

    def Wait(self, status=None):
        """Wait until the request is complete."""
        self.complete(status)
        return True

    cdef object complete(self, object status):
        cdef NativeComm comm = self._comm
        cdef TaskMessage message = self._message
        if self._number is not None and comm.box.is_usable():
            message = comm.box.wait(self._number, comm.simple(self._buffer))
        elif self._number is not None:
            message = comm._services.once((<object>comm.box).wait, self._number)
        if status is not None:
            self._describe(status, message)
        buffer = self._buffer
        self._is_open, self._number, self._message, self._buffer = False, None, None, None
        if message is None or not self._receives:
            return None
        if buffer is None:
            return message.value
        comm.fill(comm.target(buffer, "buf"), message.value, message.source)


cdef class NativeComm:
    """The place of one task in a communicator.

    Parameters
    ----------
    services
        What the task does for the communicator. ``services.mailbox`` sends and receives. While it is not live,
        ``services.sends(value)`` tells whether to send a value, and ``services.once(receive, ...)`` receives.
    group : sequence of int
        The tasks of the communicator, by rank.
    rank : int
        The rank of this task.
    context : int
        Number of the communicator. Its values are received only by calls of the same communicator.
    """
    cdef readonly object _services
    cdef readonly object _group
    cdef readonly int rank
    cdef readonly int size
    cdef readonly int _context
    cdef Mailbox box
    cdef bint is_whole          # each task has its own number as its rank
    cdef public int64_t _calls  # number of collectives so far: part of the program's state, as `__slots__` says
    cdef public bint _is_freed
    # The attributes of the subclass are part of it too. These are not:
    cdef object tree            # `taskgraph.loops.run.comm.collectives.RankTree`
    cdef dict reductions        # id of an operation -> the operation, and what `_reduction` has returned for it
    cdef dict dtypes            # id of a datatype -> the datatype, and what `_dtype_of` has returned for it
    cdef tuple sums             # what `_reduction` has returned for the default operation
    cdef object in_place        # MPI.IN_PLACE, once the program has used it

    __slots__ = ("_calls", "_is_freed")

    def __init__(self, services, group, int rank, int context):
        self._services, self._group, self.rank, self._context = services, group, rank, context
        self.size = len(group)
        self.is_whole = isinstance(group, range)
        self.box = services.mailbox
        self.reductions, self.dtypes = {}, {}
        self.sums = self._reduction(None)

    # ---- arguments ----

    cdef int check_freed(self) except -1:
        if self._is_freed:
            raise UsageError("this communicator was used after Free: call Free only when it is no longer needed")
        return 0

    def _task(self, rank, str argument):
        """Return the number in the job of the task at a rank, `ANY` or `NOBODY`."""
        return self.task_at(rank, argument)

    cdef ndarray simple(self, object buffer):
        """Return the array of a buffer such as ``array`` or ``[array, MPI.DOUBLE]``. None: Python has to read it."""
        cdef tuple known
        if is_simple(buffer):
            return buffer
        if type(buffer) not in (list, tuple) or len(buffer) not in (2, 3) or not is_simple(buffer[0]):
            return None
        array, datatype = buffer[0], buffer[len(buffer) - 1]
        known = self.dtypes.get(<size_t><void*>datatype)
        if known is None:
            known = remembered(self.dtypes, datatype, self._dtype_of(datatype))
        if <object>cnp.PyArray_DESCR(<ndarray>array) is not known[1]:
            return None
        if len(buffer) == 2:
            return array
        count = buffer[1]
        return array.ravel()[:count] if type(count) is int and 0 <= count <= array.size else None

    cdef ndarray content(self, object buffer, str argument):
        cdef ndarray array = self.simple(buffer)
        return np.asarray(self._read_buffer(buffer, argument)) if array is None else array

    cdef ndarray target(self, object buffer, str argument):
        cdef ndarray array = self.simple(buffer)
        return self._read_buffer(buffer, argument) if array is None else array

    cdef int fill(self, ndarray into, object value, int source) except -1:
        if type(into) is not ndarray or not copied_into(into, value):
            self._fill_buffer(into, value, source)
        return 0

    def _as_target(self, buffer, str argument):
        """Return the memory of a buffer argument as an array for `_fill`."""
        return self.target(buffer, argument)

    def _fill(self, ndarray into, value, int source):
        """Copy what a task has sent into a buffer."""
        self.fill(into, value, source)

    cdef int task_at(self, object rank, str argument) except -3:
        """Return the task at a rank, `ANY` or `NOBODY`."""
        cdef long number
        self.check_freed()
        if type(rank) is int:
            number = rank
            if 0 <= number < self.size:
                return number if self.is_whole else self._group[number]
        if rank is None and argument == "source":
            return ANY
        return self._special_rank(rank, argument)

    cdef int tag_from(self, object tag, bint is_receive) except -3:
        cdef long number
        if type(tag) is int:
            number = tag
            if 0 <= number < 1 << 31:
                return number
        return self._special_tag(tag, is_receive)

    # ---- calls ----

    cdef int put(self, object value, object dest, object tag) except -1:
        cdef int task = self.task_at(dest, "dest"), number = self.tag_from(tag, False)
        if task == NOBODY:
            return 0
        if self.box.is_usable() or self._services.sends(value):
            self.box.send(task, self._context, number, value)
        return 0

    cdef TaskMessage get(self, object source, object tag, ndarray into=None):
        """Return the next value that fits, or None if the source is `MPI.PROC_NULL`."""
        cdef int task = self.task_at(source, "source")
        cdef int number = ANY if tag is None else self.tag_from(tag, True)
        if task == NOBODY:
            return None
        if self.box.is_usable():
            return self.box.receive(self._context, task, number, into)
        return self._services.once((<object>self.box).receive, self._context, task, number)

    def send(self, obj, dest, tag=0):
        """Send a copy of an object. You may change the object afterwards."""
        self.put(obj, dest, tag)

    def recv(self, buf=None, source=None, tag=None, status=None):
        """Wait for an object and return it. `buf` is ignored."""
        cdef TaskMessage message = self.get(source, tag)
        if status is not None:
            self._fill_status(status, message)
        return None if message is None else message.value

    def sendrecv(self, sendobj, dest, sendtag=0, recvbuf=None, source=None, recvtag=None, status=None):
        """Send an object, and wait for one."""
        self.put(sendobj, dest, sendtag)
        return self.recv(recvbuf, source, recvtag, status)

    def Send(self, buf, dest, tag=0):
        """Send a copy of a buffer. You may change the buffer afterwards."""
        self.put(self.content(buf, "buf"), dest, tag)

    def Recv(self, buf, source=None, tag=None, status=None):
        """Receive into a buffer."""
        cdef ndarray into = self.target(buf, "buf")
        cdef TaskMessage message = self.get(source, tag, into)
        if message is not None:
            self.fill(into, message.value, message.source)
        if status is not None:
            self._fill_status(status, message)

    def Sendrecv(self, sendbuf, dest, sendtag=0, recvbuf=None, source=None, recvtag=None, status=None):
        """Send a copy of one buffer, and receive into another."""
        self.put(self.content(sendbuf, "sendbuf"), dest, sendtag)
        self.Recv(recvbuf, source, recvtag, status)

    # ---- requests ----

    def isend(self, obj, dest, tag=0):
        """Send a copy of an object. The request is complete at once."""
        self.put(obj, dest, tag)
        return self._request(None, False, None)

    def Isend(self, buf, dest, tag=0):
        """Send a copy of a buffer. The request is complete at once."""
        self.put(self.content(buf, "buf"), dest, tag)
        return self._request(None, False, None)

    def irecv(self, buf=None, source=None, tag=None):
        """Open a receive for the next object that fits. `buf` is ignored."""
        return self._request(self.expect(source, tag), True, None)

    def Irecv(self, buf, source=None, tag=None):
        """Open a receive into a buffer. `Wait` or `Test` fills the buffer."""
        buffer = self._for_later(buf)
        return self._request(self.expect(source, tag), True, buffer)

    cpdef _for_later(self, buf):
        """Check a buffer argument, and return it in a form that a request can keep.

        That is not an array with its memory, because a snapshot would separate such an array from its tensor.
        """
        if type(self.target(buf, "buf")) is not ndarray:
            return self._with_own_datatype(buf)
        return bytearray() if buf is None else tuple(buf) if type(buf) is list else buf

    cpdef _request(self, number, bint receives, buffer):
        """Return a request that waits for an open receive, or for nothing."""
        cdef NativeRequest request = self._request_type()
        request._comm, request._number, request._receives, request._buffer = self, number, receives, buffer
        request._is_open = True
        return request

    cdef object expect(self, object source, object tag):
        """Open a receive, and return its number in the mailbox. None: the source is `MPI.PROC_NULL`."""
        cdef int task = self.task_at(source, "source"), number = ANY if tag is None else self.tag_from(tag, True)
        if task == NOBODY:
            return None
        if self.box.is_usable():
            return self.box.expect(self._context, task, number)
        return self._services.once((<object>self.box).expect, self._context, task, number)

    # ---- reductions ----

    def allreduce(self, sendobj, op=None):
        """Combine the objects of all tasks, by default by ``+``. Return the result on all tasks."""
        cdef tuple call = self.reduction(op)
        cdef bint is_number = type(sendobj) is int or isinstance(sendobj, float)
        cdef bint is_array = type(sendobj) is ndarray and is_plain(<ndarray>sendobj)
        given = sendobj if is_number or (is_array and not call[4]) else self._to_combine(sendobj, op)
        cdef int tag = self.numbered(call[0])
        if self.box.is_usable() or self.size == 1:
            found = self.reduced(tag, given, call[1])
        else:
            self._services.sends(given)
            found = self._services.once(self._reduced, tag, given, call[1])
        return self._apart(found, sendobj) if found is sendobj and not is_number else found

    def _reduced(self, int tag, value, combine):
        return self.reduced(tag, value, combine)

    cdef object reduced(self, int tag, object value, object combine):
        """Combine objects, in pieces if all tasks have long arrays of one form: a first round shows that."""
        given = value
        if is_simple(value) and self.is_long(value):
            form = self._form_of(value, combine, LONG_ARRAY_BYTES)
            given = value if form is None else Placeholder(form)
        found = self.together(tag, given, combine, None)
        if type(found) is not Placeholder:
            return found
        if (<Placeholder>found).form is None or combine(value[:0], value[:0]).dtype != value.dtype:
            return self.together(tag, value, combine, None)
        return self._in_pieces(tag, value, combine, np.empty_like(value))

    def _is_long(self, ndarray array):
        return self.is_long(array)

    cdef bint is_long(self, ndarray array) except -1:
        """Return whether the processes combine an array faster in pieces."""
        return cnp.PyArray_NBYTES(array) >= LONG_ARRAY_BYTES and self.known_tree().processes > 2

    def Allreduce(self, sendbuf, recvbuf, op=None):
        """Combine the buffers of all tasks, element by element, into `recvbuf` of each task."""
        cdef ndarray into = self.simple(recvbuf)
        cdef ndarray given = into if sendbuf is self.in_place else self.simple(sendbuf)
        cdef tuple call = self.reduction(op)
        if (
            given is not None and into is not None and call[3] is not None
            and are_alike(given, into) and is_plain(given) and cnp.PyArray_ISWRITEABLE(into) and not self.is_long(given)
        ):
            if cnp.PyArray_NDIM(given) != 1:
                given = cnp.PyArray_Ravel(given, cnp.NPY_CORDER)
            if cnp.PyArray_NDIM(into) != 1:
                into = cnp.PyArray_Ravel(into, cnp.NPY_CORDER)      # a view, because it is contiguous
            return self.reduce_into(self.numbered(call[2]), given, call[3], into)
        self.in_place = self._in_place()
        self._allreduce(sendbuf, recvbuf, op)

    cdef object reduce_into(self, int tag, ndarray given, object combine, ndarray into):
        if self.box.is_usable() or self.size == 1:
            self.together(tag, given, combine, into)
            return
        self._services.sends(given)
        found = self._services.once(self._reduced_into, tag, given, combine, into)
        if found is not into:
            self._fill_reduced(into, found)

    def _reduced_into(self, int tag, ndarray given, combine, ndarray into):
        self.together(tag, given, combine, into)
        return into

    cdef tuple reduction(self, object op):
        """Return what `_reduction` returns."""
        if op is None:
            return self.sums
        return (self.reductions.get(<size_t><void*>op) or remembered(self.reductions, op, self._reduction(op)))[1]

    cdef int numbered(self, int tag) except -1:
        self.check_freed()
        self._calls += 1
        return (self._calls & 1023) << 21 | tag

    def _numbered(self, int tag):
        """Return the tag for the next call of a collective: its description, and the low bits of its number."""
        return self.numbered(tag)

    def _together(self, int tag, value, combine):
        """Combine the values of all tasks, in the order of the tree. Return the result on all tasks.

        `tag` describes the call; the number of the call is added here.
        """
        tag = self.numbered(tag)
        if self.box.is_usable() or self.size == 1:
            return self.together(tag, value, combine, None)
        self._services.sends(value)
        return self._services.once(self._together_now, tag, value, combine)     # tasks may move until it is repeated

    def _tree(self):
        """Return the tree for reductions."""
        return self.known_tree()

    cdef object known_tree(self):
        if self.tree is None:
            self.tree = self._make_tree()
        return self.tree

    def _together_now(self, int tag, value, combine):
        return self.together(tag, value, combine, None)

    cdef object together(self, int tag, object value, object combine, ndarray out):
        cdef dict values = {self.rank: value}
        cdef object tree = self.known_tree()
        first_task, others, root = (<tuple>tree)[0], (<tuple>tree)[1], (<tuple>tree)[2]
        if first_task != self.rank:
            self.say(tag, first_task, value)
            found = self.hear(tag, first_task)
        else:
            for task in <list>others:
                values[task] = self.hear(tag, task)
            found = self.combined(tag, root, values, combine, out is not None, out)
            for task in <list>others:
                self.say(tag, task, found)
        if out is not None and found is not out and not copied_into(out, found):
            self._fill_reduced(out, found)
        return found

    cdef object combined(self, int tag, object node, dict values, object combine, bint are_buffers, ndarray out):
        """Return the combination of the values below a node of the tree. Write an array into `out`, if there is one."""
        cdef tuple join
        cdef object left = None, right = None
        if type(node) is int:
            return values[node]
        join = <tuple>node      # left, right, source, left_to, right_to
        # First both parts, then the messages: so they arrive in the order in which the other processes expect them.
        if join[0] is not None:
            left = self.combined(tag, join[0], values, combine, are_buffers, None)
        if join[1] is not None:
            right = self.combined(tag, join[1], values, combine, are_buffers, None)
        if join[0] is None:
            self.pass_on(tag, <tuple>join[4], right)
            left = self.hear(tag, join[2])
            self.pass_on(tag, <tuple>join[3], left)
        else:
            self.pass_on(tag, <tuple>join[3], left)
            if join[1] is None:
                right = self.hear(tag, join[2])
            self.pass_on(tag, <tuple>join[4], right)
        if type(left) is Placeholder or type(right) is Placeholder:
            return left if type(left) is type(right) and left.form == right.form else Placeholder()
        if are_buffers and not are_alike(left, right):
            self._check_buffers(left, right)
        if out is None:
            # What has just arrived belongs to nobody else, and can take the sum.
            spare = left if join[0] is None else right if join[1] is None else None
            if combine is plus and have_one_shape(left, right) and spare is not None and added(left, right, spare):
                return spare
            return combine(left, right)
        if combine is not add or not added(left, right, out):
            combine(left, right, out=out, casting="safe")
        return out

    cdef int pass_on(self, int tag, tuple to, object value) except -1:
        for other in to:
            self.say(tag, other, value)
        return 0

    cdef int say(self, int tag, int to, object value) except -1:
        return self.box.send(to if self.is_whole else self._group[to], self._context + COLLECTIVES, tag, value)

    cdef object hear(self, int tag, int source):
        cdef int task = source if self.is_whole else self._group[source]
        cdef TaskMessage message = self.box.receive(self._context + COLLECTIVES, task, ANY)
        if message.tag != tag:
            raise self._mismatch(tag, source, message.tag)
        return message.value

    def _say(self, int tag, int to, value, defined=None):
        """Send a value of a collective. `tag` describes the call and contains its number.

        If parts of the value may be old memory, `defined` is the index of the others.
        """
        if self.box.is_usable() or self._services.sends(value if defined is None else value[defined]):
            self.say(tag, to, value)

    def _hear(self, int tag, int source):
        """Receive a value of a collective."""
        if self.box.is_usable():
            return self.hear(tag, source)
        return self._services.once(self._hear_now, tag, source)

    def _hear_now(self, int tag, int source):
        return self.hear(tag, source)


cdef tuple remembered(dict known, object key, object value):
    """Store a value by the address of its key. Return the entry, which keeps the key alive."""
    cdef tuple entry = (key, value)
    if len(known) >= MOST_KNOWN:
        known.clear()
    known[<size_t><void*>key] = entry
    return entry


cdef inline bint is_simple(object buffer):
    return type(buffer) is ndarray and cnp.PyArray_IS_C_CONTIGUOUS(<ndarray>buffer)


cdef inline bint are_alike(ndarray one, ndarray other):
    return cnp.PyArray_SIZE(one) == cnp.PyArray_SIZE(other) and cnp.PyArray_DESCR(one) == cnp.PyArray_DESCR(other)


cdef inline bint have_one_shape(object one, object other):
    """Return whether two values are arrays of the same shape, whose sum is an array too."""
    return (type(one) is ndarray and type(other) is ndarray and cnp.PyArray_NDIM(<ndarray>one) > 0
            and cnp.PyArray_SAMESHAPE(<ndarray>one, <ndarray>other))


cdef inline bint added(object left, object right, ndarray out):
    """Add two short arrays of doubles and return True, or return False for others. NumPy would take 0.4 us."""
    cdef double* a
    cdef double* b
    cdef double* c
    cdef Py_ssize_t i, size = cnp.PyArray_SIZE(out)
    if (
        size > 1024 or type(left) is not ndarray or type(right) is not ndarray
        or cnp.PyArray_TYPE(out) != cnp.NPY_DOUBLE or not cnp.PyArray_ISCARRAY(out)
        or cnp.PyArray_DESCR(<ndarray>left) != cnp.PyArray_DESCR(out) or cnp.PyArray_SIZE(<ndarray>left) != size
        or cnp.PyArray_DESCR(<ndarray>right) != cnp.PyArray_DESCR(out) or cnp.PyArray_SIZE(<ndarray>right) != size
        or not cnp.PyArray_ISCARRAY(<ndarray>left) or not cnp.PyArray_ISCARRAY(<ndarray>right)
    ):
        return False
    a = <double*>cnp.PyArray_DATA(<ndarray>left)
    b = <double*>cnp.PyArray_DATA(<ndarray>right)
    c = <double*>cnp.PyArray_DATA(out)
    for i in range(size):
        c[i] = a[i] + b[i]
    return True


cdef inline bint copied_into(ndarray into, object value):
    """Copy an array into a buffer and return True, or return False if this is not a plain copy of bytes."""
    cdef ndarray array
    if type(value) is not ndarray:
        return False
    array = value
    if (
        cnp.PyArray_DESCR(array) != cnp.PyArray_DESCR(into) or not is_plain(array)
        or cnp.PyArray_NBYTES(array) > cnp.PyArray_NBYTES(into)
        or not cnp.PyArray_IS_C_CONTIGUOUS(array) or not cnp.PyArray_ISWRITEABLE(into)
    ):
        return False
    if cnp.PyArray_DATA(into) != cnp.PyArray_DATA(array):
        memmove(cnp.PyArray_DATA(into), cnp.PyArray_DATA(array), cnp.PyArray_NBYTES(array))
    return True

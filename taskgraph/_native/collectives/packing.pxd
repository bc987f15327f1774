"""Turn the long values of collectives into flat arrays, and back."""

from taskgraph._native.collectives.combining cimport Combiner

cdef object outline_of(object value, Combiner combiner)
cdef dict packed(object outline, object value)
cdef dict sizes_of(object outline)
cdef object empty_flat(object kind, Py_ssize_t size)
cdef object unpacked(object outline, dict flats)
cdef tuple as_frames(object value, object codec)
cdef object from_frames(list frames, object form, object codec)

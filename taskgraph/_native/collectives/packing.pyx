"""Turn the long values of collectives into flat arrays, and back.

In a reduction, all arrays of one dtype within a list or dict are joined into one flat array, so the gradients of a
model cost as few messages as a single array. What is left of the value is its *outline*: the same containers and short
leaves, with a `PackedLeaf` in place of each such array. A broadcast or an all-gather only moves bytes, so it takes any
value as a list of frames.
"""

cimport numpy as cnp
from numpy cimport ndarray

from taskgraph._native.collectives.combining cimport is_mapping, is_number, is_sequence, like
from taskgraph._native.memory.message cimport empty_bytes, is_dense
from taskgraph._native.thresholds cimport LONG_VALUE_BYTES

from math import prod

import numpy as np

from taskgraph.core.tasks.leaves import PackedLeaf

cnp.import_array()


cdef object outline_of(object value, Combiner combiner):
    """Return the outline of a value, or None if it has no kind of array that is long enough for pieces."""
    if not bytes_in(value) >= LONG_VALUE_BYTES:
        return None
    cdef dict nbytes = {}
    outline = with_packed_leaves(value, combiner, nbytes, None)
    long_kinds = {kind for kind, total in nbytes.items() if total >= LONG_VALUE_BYTES}
    if len(long_kinds) < len(nbytes):
        outline = with_packed_leaves(value, combiner, {}, long_kinds)
    return outline if long_kinds else None


cdef Py_ssize_t bytes_in(object value) except -1:
    """Return the size of all arrays in a value. Each short value is asked, so this creates no objects."""
    cdef Py_ssize_t total = 0
    if type(value) is ndarray:
        return cnp.PyArray_NBYTES(<ndarray>value)
    if is_number(value):
        return 0
    if is_sequence(value) or is_mapping(value):
        for leaf in value.values() if is_mapping(value) else value:
            total += bytes_in(leaf)
        return total
    try:
        return int(value.nbytes)
    except Exception:       # it is no array, or one that cannot tell, such as a sparse tensor
        return 0


cdef object with_packed_leaves(object value, Combiner combiner, dict nbytes, set kinds):
    """Replace the arrays of some kinds, or of all if `kinds` is None. Add up their sizes by kind in `nbytes`."""
    if is_sequence(value):
        return like(value, [with_packed_leaves(leaf, combiner, nbytes, kinds) for leaf in value])
    if is_mapping(value):
        return like(value, [with_packed_leaves(leaf, combiner, nbytes, kinds) for leaf in value.values()])
    found = packable(value, combiner)
    if found is None or (kinds is not None and found[0] not in kinds):
        return value
    kind, order = found
    nbytes[kind] = nbytes.get(kind, 0) + value.nbytes
    return PackedLeaf(kind, tuple(value.shape), order)


cdef object packable(object value, Combiner combiner):
    """Return the kind of an array and the order of its axes, or None if it has to be combined as a whole."""
    if type(value) is not ndarray:
        adapter = combiner.codec.adapter_of(value)
        return adapter.packable(value, combiner.ufunc) if hasattr(adapter, "packable") else None
    kinds = "iufc" if combiner.ufunc is np.add else "biufc"     # a sum of booleans has to be seen, for its warning
    if not is_dense(value) or value.dtype.kind not in kinds or not value.dtype.isnative:
        return None
    axes = range(value.ndim)
    return value.dtype, tuple(axes if value.flags.c_contiguous else reversed(axes))


cdef int add_leaves(object outline, object value, list pairs) except -1:
    """Append each `PackedLeaf` of an outline to `pairs`, with what a value has at its place.

    The outline gives the order, since the dicts of two tasks may have their keys in different orders.
    """
    if type(outline) is PackedLeaf:
        pairs.append((outline, value))
    elif is_sequence(outline):
        for leaf, item in zip(outline, value):
            add_leaves(leaf, item, pairs)
    elif is_mapping(outline):
        for key, leaf in outline.items():
            add_leaves(leaf, value[key], pairs)
    return 0


cdef dict sizes_of(object outline):
    """Return the length of the flat array of each kind."""
    cdef list pairs = []
    cdef dict sizes = {}
    add_leaves(outline, outline, pairs)
    for leaf, _ in pairs:
        sizes[leaf.kind] = sizes.get(leaf.kind, 0) + prod(leaf.shape)
    return sizes


cdef dict packed(object outline, object value):
    """Return the flat array of each kind. A single array is not copied."""
    cdef list pairs = []
    cdef dict flats = {}
    add_leaves(outline, value, pairs)
    for leaf, array in pairs:
        flats.setdefault(leaf.kind, []).append(array.ravel("K") if type(array) is ndarray else leaf.kind.flat(array))
    for kind, arrays in flats.items():
        if len(arrays) == 1:
            flats[kind] = arrays[0]
        else:
            flats[kind] = np.concatenate(arrays, out=empty_flat(kind, sum(map(len, arrays))))
    return flats


cdef object empty_flat(object kind, Py_ssize_t size):
    """Return a flat array for a kind, in memory of the pool."""
    dtype = kind if isinstance(kind, np.dtype) else kind.dtype
    return empty_bytes(size * dtype.itemsize).view(dtype)


cdef object unpacked(object outline, dict flats):
    """Return the value with an outline. Its arrays are views of the flat ones, which are removed from `flats`."""
    if type(outline) is PackedLeaf:
        kind, shape, order = outline
        size = prod(shape)
        flat, flats[kind] = flats[kind][:size], flats[kind][size:]
        if isinstance(kind, np.dtype):
            return flat.reshape(shape, order="F" if order and order[0] else "C")
        return kind.rebuild(flat, shape, order)
    if is_sequence(outline):
        return like(outline, [unpacked(leaf, flats) for leaf in outline])
    if is_mapping(outline):
        return like(outline, [unpacked(leaf, flats) for leaf in outline.values()])
    return outline


cdef tuple as_frames(object value, object codec):
    """Return the bytes of any value as flat arrays, and its form. Only a dense array has a form, and is not copied."""
    if is_dense(value):
        return [value.ravel("K").view(np.uint8)], (value.dtype, value.shape, "C" if value.flags.c_contiguous else "F")
    return [np.frombuffer(frame, np.uint8) for frame in codec.encode(value)], None


cdef object from_frames(list frames, object form, object codec):
    """Return the value that `as_frames` was given. It uses the memory of the frames."""
    if form is None:
        return codec.decode(frames)
    dtype, shape, order = form
    return frames[0].view(dtype).reshape(shape, order=order)

"""The header of a snapshot that is sent to another host. It identifies the snapshot, its base and the changed blocks.

::

    0        fields
    104      length of each part
    ...      runs of changed blocks: part, first block, number of blocks
    ...      checksum of everything before it

The lengths determine how much memory is allocated, so a header is used only after its checksum was verified.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport int64_t, uint64_t
from libc.string cimport memcmp, memcpy

from taskgraph._native.memory.blockhash cimport hash_bytes

import struct

cdef char* MAGIC = b"tgd3"


cdef bytes make_header(const Fields* fields, const uint64_t* lengths, list runs):
    """Return a header. This function sets the fields `magic` and `runs`."""
    cdef uint64_t size = sizeof(Fields) + 8 * fields.parts + sizeof(Run) * <uint64_t>len(runs)
    cdef uint64_t check
    cdef bytes header = PyBytes_FromStringAndSize(NULL, size + sizeof(uint64_t))
    cdef char* start = PyBytes_AS_STRING(header)
    cdef char* at = start + sizeof(Fields)
    cdef Run run
    memcpy(start, fields, sizeof(Fields))
    memcpy((<Fields*>start).magic, MAGIC, 4)
    (<Fields*>start).runs = <int>len(runs)
    memcpy(at, lengths, 8 * fields.parts)
    at += 8 * fields.parts
    for run.part, run.first, run.count in runs:
        memcpy(at, &run, sizeof(Run))
        at += sizeof(Run)
    check = hash_bytes(start, size)
    memcpy(at, &check, sizeof(uint64_t))
    return header


cdef const Fields* intact(const char* header, uint64_t nbytes) noexcept:
    """Return the fields of a header, or NULL if the bytes are not a valid header."""
    cdef const Fields* fields = <const Fields*>header
    cdef uint64_t check
    if nbytes < sizeof(Fields) + sizeof(uint64_t):
        return NULL
    memcpy(&check, header + nbytes - sizeof(uint64_t), sizeof(uint64_t))
    if memcmp(fields.magic, MAGIC, 4) != 0 or hash_bytes(header, nbytes - sizeof(uint64_t)) != check:
        return NULL
    if nbytes != <const char*>(runs_of(fields) + fields.runs) - header + sizeof(uint64_t) or fields.has_base > 1:
        return NULL
    return fields


cdef const uint64_t* lengths_of(const Fields* fields) noexcept:
    """Return the length of each part."""
    return <const uint64_t*>(fields + 1)


cdef const Run* runs_of(const Fields* fields) noexcept:
    """Return the address of the runs."""
    return <const Run*>(lengths_of(fields) + fields.parts)


def encode(int64_t task, int64_t boundary, uint64_t generation, int64_t note, uint64_t form, uint64_t checksum, block,
           lengths, base, runs, uint64_t nbytes):
    """Return a header with these fields. `base` is (boundary, generation, checksum), or None."""
    cdef Fields fields
    cdef bytes packed = struct.pack(f"<{len(lengths)}Q", *lengths)
    fields.task, fields.boundary, fields.generation, fields.note = task, boundary, generation, note
    fields.form, fields.checksum, fields.block, fields.nbytes = form, checksum, block, nbytes
    fields.parts, fields.has_base = len(lengths), base is not None
    fields.base_boundary, fields.base_generation, fields.base_checksum = (0, 0, 0) if base is None else base
    return make_header(&fields, <const uint64_t*>PyBytes_AS_STRING(packed), list(runs))


def decode(bytes header not None):
    """Return the arguments of `encode`.

    Raises
    ------
    ValueError
        The bytes are not a valid header.
    """
    cdef const Fields* fields = intact(PyBytes_AS_STRING(header), len(header))
    cdef const Run* run
    if fields == NULL:
        raise ValueError(f"{len(header)} bytes are not a valid snapshot header")
    run = runs_of(fields)
    lengths = struct.unpack_from(f"<{fields.parts}Q", header, sizeof(Fields))
    base = (int(fields.base_boundary), int(fields.base_generation), int(fields.base_checksum))
    return (int(fields.task), int(fields.boundary), int(fields.generation), int(fields.note),
            int(fields.form), int(fields.checksum), int(fields.block), lengths, base if fields.has_base else None,
            tuple([(int(run[i].part), int(run[i].first), int(run[i].count)) for i in range(fields.runs)]),
            int(fields.nbytes))

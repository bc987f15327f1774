"""The part of `Replicas` that each epoch uses."""

from libc.stdint cimport int64_t

from taskgraph._native.channels.channel cimport EpochRunner

cdef class ReplicasBase:
    cdef public list _tasks, _contexts      # those that this rank runs, and the `QuickContext` of each
    cdef public bint has_calls, has_delays, has_objects, has_files, epochs_write
    cdef public int64_t call_bytes, unbuilt_bytes, next_audit

    cdef (bint, bint) compose_tasks(self, EpochRunner runner, epoch, way) except *

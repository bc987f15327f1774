"""Collective channels."""

from taskgraph._native.channel cimport InboundChannel, OutboundChannel

cdef class CollectiveChannel:
    cdef readonly object id
    cdef readonly InboundChannel inbound        # None: the task does not get the result
    cdef readonly OutboundChannel outbound      # None: it gives no value

"""The copies of `taskgraph.thresholds` that compiled code reads. Looking them up in Python would take too long."""

from taskgraph import thresholds, trace

cdef dict tracing = vars(trace)


def reload():
    """Copy the thresholds. A test calls this after it has changed them, while no job runs."""
    global EAGER_BYTES, PIECEWISE_BYTES, LEAST_PIECE_BYTES, MOST_PIECE_BYTES, MESSAGE_BYTES, HELD_BYTES, REUSED_BYTES
    global POOLED_BYTES, REAPED_BYTES, KEPT_BYTES, FRAMES, FRAGMENTS, RECEIPTS, MAILBOX_VALUES, MAILBOX_BYTES
    global COMPOSED_TASKS, ORDERED_PROCESSORS, ALIASES, LONG_VALUE_BYTES, ANNOUNCED_BYTES, LONG_ARRAY_BYTES
    global GIL_BYTES, UNCACHED_BYTES, RUNS, PACKED_BYTES, STREAMED_BYTES, STREAM_PIECE_BYTES, FAR_BYTES, FAR_PIECE_BYTES
    global READ_AHEAD_BYTES, CALLS_BYTES, SMALL_BACKUP_BYTES
    EAGER_BYTES = thresholds.EAGER_BYTES
    FAR_BYTES = thresholds.FAR_BYTES
    PIECEWISE_BYTES = thresholds.PIECEWISE_BYTES
    LEAST_PIECE_BYTES = thresholds.LEAST_PIECE_BYTES
    MOST_PIECE_BYTES = thresholds.MOST_PIECE_BYTES
    FAR_PIECE_BYTES = thresholds.FAR_PIECE_BYTES
    MESSAGE_BYTES = thresholds.MESSAGE_BYTES
    HELD_BYTES = thresholds.HELD_BYTES
    REUSED_BYTES = thresholds.REUSED_BYTES
    POOLED_BYTES = thresholds.POOLED_BYTES
    READ_AHEAD_BYTES = thresholds.READ_AHEAD_BYTES
    REAPED_BYTES = thresholds.REAPED_BYTES
    KEPT_BYTES = thresholds.KEPT_BYTES
    FRAMES = thresholds.FRAMES
    FRAGMENTS = thresholds.FRAGMENTS
    RECEIPTS = thresholds.RECEIPTS
    MAILBOX_VALUES = thresholds.MAILBOX_VALUES
    MAILBOX_BYTES = thresholds.MAILBOX_BYTES
    COMPOSED_TASKS = thresholds.COMPOSED_TASKS
    ORDERED_PROCESSORS = thresholds.ORDERED_PROCESSORS
    ALIASES = thresholds.ALIASES
    LONG_VALUE_BYTES = thresholds.LONG_VALUE_BYTES
    ANNOUNCED_BYTES = thresholds.ANNOUNCED_BYTES
    LONG_ARRAY_BYTES = thresholds.LONG_ARRAY_BYTES
    GIL_BYTES = thresholds.GIL_BYTES
    UNCACHED_BYTES = thresholds.UNCACHED_BYTES
    RUNS = thresholds.RUNS
    PACKED_BYTES = thresholds.PACKED_BYTES
    STREAMED_BYTES = thresholds.STREAMED_BYTES
    STREAM_PIECE_BYTES = thresholds.STREAM_PIECE_BYTES
    CALLS_BYTES = thresholds.CALLS_BYTES
    SMALL_BACKUP_BYTES = thresholds.SMALL_BACKUP_BYTES


cdef int took(str path) except -1:
    """Do the same as `taskgraph.trace.took`."""
    hook = tracing["hook"]
    if hook is not None:
        hook("path", path)
    return 0


reload()

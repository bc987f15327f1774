"""The sizes and counts at which the engine changes its path.

None of them changes a result, and none is an option. They are kept together so that a test can lower them: a tiny
program then takes the paths of a large one, and can be killed there hundreds of times. The idea is that of the knobs in
FoundationDB's simulation, https://apple.github.io/foundationdb/testing.html.

All ranks of a job must have the same values. Python code reads them as attributes of this module whenever it needs
them. Compiled code has copies, which `taskgraph._native.thresholds.reload` renews. The paths of large jobs report
themselves with `taskgraph.trace.took`. The sizes of stored formats are not here, since they cannot change.
"""

from __future__ import annotations

# ---- values ----

EAGER_BYTES = 4000
"""Within a host, a message up to this size is sent in one piece; a longer one as a header, and then its payload."""
FAR_BYTES = (16 << 10) + 256
"""The same between hosts. InfiniBand and Slingshot need no handshake for it, and on TCP each message is a system call.

Values of up to half this size may wait for others to the same rank, and share an MPI message with them.
"""
PIECEWISE_BYTES = 16 << 10
"""A payload up to this size is sent in pieces of one of those sizes, the first of them with the header."""
LEAST_PIECE_BYTES = 64 << 10
"""The smallest piece of a longer payload that is copied. Smaller ones cost more in messages than they save."""
MOST_PIECE_BYTES = 1 << 20
"""The largest such piece, unless the payload is so huge that there would be too many."""
FAR_PIECE_BYTES = 1 << 20
"""The smallest such piece between hosts. Each one costs a handshake, and Amazon's EFA uses RDMA only from this size."""
MESSAGE_BYTES = 1 << 30
"""The largest MPI message of any payload. An MPI count is an int."""
HELD_BYTES = 1024
"""Within a host, a message up to this size may wait for others to the same rank, and share an MPI message."""
REUSED_BYTES = 1024
"""An array up to this size is reused for the next value if nothing refers to it, and is reduced without NumPy."""
POOLED_BYTES = 64 << 10
"""From this size on, the memory of a value comes from a pool."""
READ_AHEAD_BYTES = 256 << 20
"""While a processor computes, a rank begins to receive no further value once it has allocated this much for others."""
REAPED_BYTES = 512 << 10
"""Before a value of this size is copied, completed sends are removed, since their memory may be in the cache."""
KEPT_BYTES = 1 << 20
"""A longer temporary array is copied by ``put`` all the same: until it is sent, malloc could not reuse its memory."""
BESIDE_BYTES = 4096
"""Buffers of this size or more are sent outside the pickle of their object."""
FRAMES = 250
"""The most buffers in a message, apart from those that describe it. The header has room for 256."""

# ---- flow control ----

FRAGMENTS = 512
"""How many messages Open MPI can store for the other ranks of a machine. The window is a share of them.

https://github.com/open-mpi/ompi/blob/v5.0.10/opal/mca/btl/sm/btl_sm_component.c#L107
"""
RECEIPTS = 16
"""A receiver sends a receipt each time it has received this many messages."""
MAILBOX_VALUES = 1024
"""A task of `tg.run` with this many unread values asks their senders to wait."""
MAILBOX_BYTES = 256 << 20
"""So does one with this many bytes of unread arrays."""

# ---- many tasks and ranks ----

COMPOSED_TASKS = 64
"""This many tasks compose an epoch before they run, so that what it reads of them fits into the L2 cache."""
MANY_TASKS = 256
"""With more tasks on a rank, full collections of garbage would delay the first commit of a generation."""
ORDERED_PROCESSORS = 4096
"""If a rank has more processors, they run task by task, and not by their priority."""
ALIASES = 256
"""The most channels that one message with an array serves. Their keys have to fit into `EAGER_BYTES`."""
FANOUT = 8
"""The most children of a rank in the commit tree. A wide tree is shallow, and each level costs a message's latency."""
ALL_OPEN = 64
"""Up to this number of ranks, `tg.run` opens a receive for each. With more, it does so at the first message."""

# ---- collectives ----

RADIX = 8
"""The most inner units of a unit (`taskgraph.core.protocol.piece_plan`). A round takes one message less than this."""
SHORT_BYTES = 512
"""Values up to this size travel together with others, over processes that pass them on."""
LONG_VALUE_BYTES = 256 << 10
"""From this size on, the values of a graph's collective travel in pieces. Below it, the messages would cost more."""
ANNOUNCED_BYTES = 1024
"""The least size of one task's value in such a collective. The announcement of a shorter one would save little."""
LONG_ARRAY_BYTES = 64 << 10
"""From this size on, more than two processes of `tg.run` combine the arrays of an all-reduce in pieces."""
VERY_LONG_ARRAY_BYTES = 1 << 20
"""The same for its other collectives, whose pieces have to be worth a barrier."""
SCAN_PIECE_BYTES = 256 << 10
"""The size of the largest pieces of a scan."""
LEAST_SCAN_PIECE_BYTES = 4096
"""A scan needs a piece for each task to keep all busy. With smaller ones it takes the way of short values."""
FEW_TASKS = 8
"""Up to this number of tasks, `gather`, `scatter` and `alltoall` send each value straight to its receiver.

With more, short values travel together over other tasks.
"""

# ---- snapshots ----

SMALL_BYTES = 64 << 10
"""A graph's rank has small state, which it saves every few milliseconds, if that is arrays of up to this many bytes."""
SMALL_TASKS = 64
"""A rank with small state has at most this many tasks."""
SMALL_BACKUP_BYTES = 256 << 10
"""A rank with small state backs up at most this many bytes. It may be the backup of several ranks."""
CALLS_BYTES = 64 << 20
"""Waiting calls of ``on_commit`` that hold this many bytes ask for a snapshot."""
LARGE_STATE = 16 << 20
"""The state of a rank is large if it has more bytes. Getting memory for its snapshots then takes time, and may fail."""
TEMPORARY_BYTES = 1 << 20
"""``protect`` always copies a smaller array: that costs nothing worth saving."""
SHARED_BYTES = 4096
"""Shared state with fewer bytes is saved for each task, since that costs less than to look for it."""
BLOCK_BYTES = 16 << 10
"""Changes are found in blocks of this size. Blocks of 8 to 32 KiB take the same time, and smaller ones send less."""
GIL_BYTES = 4096
"""Copies to slots up to this size keep the GIL, because releasing it would take longer."""
UNCACHED_BYTES = 4 << 20
"""Copies to slots of this size or more bypass the caches."""
PAGED_SLOT_BYTES = 64 << 10
"""The pages of a slot of this size are mapped at once, and given back with it. Smaller slots are used again."""
HUGE_SLOT_BYTES = 16 << 20
"""A slot of this size gets huge pages, and a thread gives them back."""
LARGE_BASE_BYTES = 16 << 20
"""Up to this size of their base, the first and the final checkpoint of a run contain the whole state."""

# ---- copies for backups ----

RUNS = 64
"""If a snapshot has more runs of changed blocks, they are joined into one frame, unless its copy is long."""
PACKED_BYTES = 16 << 10
"""In a message with several copies, the frames up to this size are packed into one."""
STREAMED_BYTES = 32 << 10
"""A longer copy travels as a stream. A shorter one holds up other messages for less time than its pieces would cost."""
STREAM_PIECE_BYTES = 128 << 10
"""The smallest piece of a stream."""
LONG_COPY_BYTES = 32 << 10
"""If the state is large, a backup receives a copy with more bytes straight into its slot."""

# ---- results ----

LONG_RESULT_BYTES = 64 << 10
"""A buffer of this size in a result is sent from its own memory. Shorter ones share a message."""
EAGER_RESULT_BYTES = 1 << 20
"""Results of up to this size in all are sent without asking whether they fit."""

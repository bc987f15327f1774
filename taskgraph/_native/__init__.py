"""The compiled hot path: channels, the MPI transport, commits and snapshots.

It also has what only C can do. Call `taskgraph.core.system.mpi_version.check` before importing `mpi_transport`. It may
import `tasks`, and all layers below. Read `channel.pyx` first.
"""

"""The messages between ranks. Only these modules call MPI.

Call `taskgraph.core.system.mpi_version.check` before importing one. Read `mpi_transport.pyx` first.
"""

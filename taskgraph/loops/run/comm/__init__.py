"""The `comm` object of `taskgraph.run`, which imitates mpi4py so that a program written for mpi4py can run as tasks.

Read `communicator.py` first.
"""

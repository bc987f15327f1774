"""`comm`, and all that speaks the language of mpi4py, so that a program for mpi4py runs as tasks.

Read `communicator.py` first.
"""

"""`comm`, and all that speaks the language of mpi4py, so that a program for mpi4py runs as tasks.

It may import what `loops.run` may, the files of `loops.run`, and its other folders that do not import this one. Read
`communicator.py` first.
"""

"""Look for what the snapshots of a graph cannot cover, such as files and calls of MPI.

Read `audit.py` first.
"""

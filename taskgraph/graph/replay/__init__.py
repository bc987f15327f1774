"""Record some epochs of one task, and run them again in a single process.

It may import what `taskgraph.graph` may. Read `file.py` first.
"""

"""The main thread of a rank.

It runs the tasks, and carries out what `core.protocol.member` decides. It may import what `engine` may, the files
of `engine`, and its other folders that do not import this one. Read `worker.py` first.
"""

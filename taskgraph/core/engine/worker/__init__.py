"""The main thread of a rank.

It runs the tasks, and carries out what `core.protocol.member` decides. Read `worker.py` first.
"""

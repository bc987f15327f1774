"""``taskgraph run``: launch a job, watch it, and launch it again if its launcher ends too early.

Read `supervisor.py` first.
"""

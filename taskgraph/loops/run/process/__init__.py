"""Isolate the tasks of `taskgraph.run` that share a process, so that each behaves as if it had a process of its own.

Each task gets its own values of module-level variables, library state and process-wide settings, and sees the effects
of its own imports. Read `private.py` first.
"""

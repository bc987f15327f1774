"""The end of a rank's process: noticing it at once, and forcing it.

Read `lifelines.pyx` first.
"""

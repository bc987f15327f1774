"""The keeper: the process that watches the ranks of a host, and keeps their snapshots when they die.

Read `keeper.py` first.
"""

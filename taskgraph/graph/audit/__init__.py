"""Look for state that the tasks of a graph need, and do not protect.

It may import what `graph` may, and the files of `graph`. Read `audit.py` first.
"""

"""Look for state that the tasks of a graph need but do not protect.

Read `audit.py` first.
"""

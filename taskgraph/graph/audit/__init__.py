"""Look for state that the tasks of a graph need, and do not protect.

Read `audit.py` first.
"""

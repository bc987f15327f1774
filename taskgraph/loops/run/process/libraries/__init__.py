"""The state that a program has within libraries, and within its own compiled code.

Read `values.py` first.
"""

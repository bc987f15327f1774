"""All that depends on the version of Python: bytecode and frames.

A new Python needs changes here alone. Read `internal.py` first.
"""

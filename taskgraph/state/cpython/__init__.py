"""All that depends on the version of Python: bytecode and frames.

A new Python needs changes here alone. It may import what `state` may, the files of `state`, and its other folders that
do not import this one. Read `internal.py` first.
"""

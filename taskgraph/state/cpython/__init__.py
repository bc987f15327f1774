"""Code that depends on the version of CPython: bytecode, frames, and the memory layout of built-in objects.

Start here when porting taskgraph to a new version of Python. Read `internal.py` first.
"""

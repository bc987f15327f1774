"""Injected failures, and proofs of the results of a run.

A job that asks for neither runs without them. It may import what `rank` may, the files of `rank`, and its other folders
that do not import this one. Read `install.py` first.
"""

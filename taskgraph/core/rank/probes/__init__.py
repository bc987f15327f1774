"""Injected failures, and proofs of the results of a run.

A job that asks for neither runs without them. Read `install.py` first.
"""

"""Instrumentation for testing a job: injected faults, and *proofs*, which record a run's results for comparison.

A job that uses neither runs without these hooks. Read `install.py` first.
"""

"""The start of a job: from N processes to the first decision.

The ranks take each step together, so that one failure ends all. Read `prepare.py` first.
"""

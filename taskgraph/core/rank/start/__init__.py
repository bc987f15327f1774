"""The start of a job: from N processes to the first decision.

The ranks take each step together, so that one failure ends all. It may import what `rank` may, the files of `rank`, and
its other folders that do not import this one. Read `prepare.py` first.
"""

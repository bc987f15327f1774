"""``taskgraph doctor``: try a cluster with small jobs, and say what to mend.

It may import `testing`, and all layers below. Read `examination.py` first.
"""

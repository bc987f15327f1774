"""The fast path of a commit.

Read `committer.pyx` first.
"""

"""The keeper: the process that watches the ranks of a host, and keeps their snapshots when they die.

It may import what `engine` may, the files of `engine`, and its other folders that do not import this one. Read
`keeper.py` first.
"""

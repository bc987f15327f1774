"""``taskgraph run``: launch a job, watch it, and launch it again if its launcher ends too early.

It may import what `launch` may, the files of `launch`, and its other folders that do not import this one. Read
`supervisor.py` first.
"""

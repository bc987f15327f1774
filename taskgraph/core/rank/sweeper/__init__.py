"""A Slurm step that outlives a job's launcher and batch script, to save the snapshots and to clean up.

It may import what `rank` may, the files of `rank`, and its other folders that do not import this one. Read `sweeper.py`
first.
"""

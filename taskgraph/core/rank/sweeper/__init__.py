"""A Slurm step that outlives a job's launcher and batch script, to save the snapshots and to clean up.

The step runs one process, a *sweeper*, on each host. Read `sweeper.py` first.
"""

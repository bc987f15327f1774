"""A Slurm step that outlives a job's launcher and batch script, to save the snapshots and to clean up.

Read `sweeper.py` first.
"""

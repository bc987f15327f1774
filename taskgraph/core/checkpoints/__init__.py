"""Checkpoints: their format, their store, when they are written, and how they are read.

They outlive the hosts of a job. It may import `snapshots`, and all layers below. Read `store.py` first.
"""

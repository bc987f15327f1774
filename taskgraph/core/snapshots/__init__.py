"""The snapshots of tasks in shared memory, and their copies on backups.

They outlive their rank, so a recovery needs no disk. It may import `etcd`, and all layers below. Read `slots.py` first.
"""

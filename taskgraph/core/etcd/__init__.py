"""The client of etcd, and the etcd that a job starts for itself.

Ranks agree through it, since MPI cannot be trusted after a death. It may import `system`, and all layers below. Read
`coordinator.py` first.
"""

"""Where a job runs and what starts it: hosts, MPI's launcher, batch systems and Kubernetes.

This code runs outside of the ranks, and outlives them. It may import `state`, and all layers below. Read
`supervisor/supervisor.py` first.
"""

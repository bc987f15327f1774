"""The loops that run a job and recover it: the worker, the sidecar and the keeper.

All programs run on them. It may import `checkpoints`, and all layers below. Read `worker/worker.py` first.
"""

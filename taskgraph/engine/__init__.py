"""The loops that run a job and recover it: the worker, the sidecar and the keeper.

All three kinds of program run on them. It may import `resume`, and all layers below. Read `worker/worker.py` first.
"""

"""The code that watches etcd, so that a rank hears of a failure while it computes.

Each rank and each keeper has a sidecar. Read `sidecar.py` first.
"""

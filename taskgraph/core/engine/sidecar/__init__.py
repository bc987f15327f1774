"""The code that watches etcd, so that a rank hears of a failure while it computes.

Each rank and each keeper has a sidecar. It may import what `engine` may, the files of `engine`, and its other folders
that do not import this one. Read `sidecar.py` first.
"""

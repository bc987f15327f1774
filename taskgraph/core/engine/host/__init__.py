"""The files that the processes of a host share.

From these files, a keeper learns what its ranks did, even after they have died. Read `keeper_spec.py` first.
"""

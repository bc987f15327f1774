"""The files that the processes of a host share.

A keeper learns from them what its ranks did, also after their death. Read `keeper_spec.py` first.
"""

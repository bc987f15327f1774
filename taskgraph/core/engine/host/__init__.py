"""The files that the processes of a host share.

A keeper learns from them what its ranks did, also after their death. It may import what `engine` may, the files of
`engine`, and its other folders that do not import this one. Read `keeper_spec.py` first.
"""

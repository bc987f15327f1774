"""The startup of a job: from N separate processes to the first decision in etcd.

All ranks go through each phase together, so that a failure on one rank ends all of them. Read `prepare.py` first.
"""

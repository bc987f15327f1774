"""What runs in each pod of a Kubernetes Job: its agent, and in pod 0 the supervisor too.

It may import what `launch` may, the files of `launch`, and its other folders that do not import this one. Read
`main.py` first.
"""

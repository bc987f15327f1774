"""What runs in each pod of a Kubernetes Job: its agent, and in pod 0 the supervisor too.

Read `main.py` first.
"""

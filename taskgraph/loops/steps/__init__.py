"""`taskgraph.steps`: one line that protects the loop of a program as it is.

It may import `adapters`, and all layers below. Read `api.py` first.
"""

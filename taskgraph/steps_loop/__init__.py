"""`taskgraph.steps`: one line that protects the loop of a program as it is.

A folder `steps` would hide that function. It may import `adapters`, and all layers below. Read `api.py` first.
"""

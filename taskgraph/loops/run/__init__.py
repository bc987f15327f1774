"""`taskgraph.run`: loop programs that recover in place.

It gets no new features. It may import `adapters`, and all layers below. Read `api.py` first.
"""

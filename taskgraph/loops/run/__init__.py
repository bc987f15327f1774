"""`taskgraph.run`: loop programs that recover in place, without a relaunch.

This package gets no new features. It may import `taskgraph.adapters` and all layers below that. Read `api.py` first.
"""

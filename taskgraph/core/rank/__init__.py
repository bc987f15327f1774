"""How a rank starts, connects the parts of the engine, and exits.

This package starts the jobs of graphs, `taskgraph.run` and `taskgraph.steps`. It may import `taskgraph.core.watch` and
all layers below that. Read `rank.py` first.
"""

"""How a rank starts, connects the parts of the engine, and exits.

Graphs, `taskgraph.run` and `taskgraph.steps` all start their jobs here. It may import `taskgraph.core.watch`
and all layers below that. Read `rank.py` first.
"""

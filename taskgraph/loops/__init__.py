"""Protection for a program that has a loop of its own: `taskgraph.steps` and `taskgraph.run`.

No graph needs this folder. It may import `adapters`, and all layers below. Read `definition.py` first.
"""

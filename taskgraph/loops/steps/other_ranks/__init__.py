"""Resume a program with `taskgraph.steps` on another number of ranks.

Each old rank is looked at by one new rank. The new ones add up what they have seen, and all decide each value in the
same way. It may import what `loops.steps` may, and `variables`, `items` and `meetings` there. Read `table.py` first.
"""

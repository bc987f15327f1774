"""How the values of libraries travel between the tasks of a graph: one file for each library.

It may import `graph`, and all layers below. Read `torch.py` first.
"""

"""A data-parallel trainer for PyTorch, written as an ordinary graph program.

It may import the public classes of graphs. Read `learner.py` first.
"""

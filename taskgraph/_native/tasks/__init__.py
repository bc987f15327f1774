"""What a task of a graph uses in each epoch: its context, its generator and its log.

Read `repeats.pyx` first.
"""

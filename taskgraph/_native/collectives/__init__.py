"""The collectives of graphs: their trees, their operations, and long values in pieces.

Read `collective.pyx` first.
"""

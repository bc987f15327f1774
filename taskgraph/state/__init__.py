"""Finding, saving and restoring Python objects, so that a program need not say what its state is.

It may import `core`, and all layers below. Read `snapshot.py` first.
"""

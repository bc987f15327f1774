"""Finding, saving and restoring Python objects, so that a program need not say what its state is.

It may import `core` and all layers below it. Read `snapshot.py` first. `kind.py` defines the terms *kind*,
*content* and *parts*, which most of the other modules use.
"""

"""The command ``taskgraph``.

Its files parse arguments and print, and leave the work to the folders below. It may import `testing`, and
all layers below. Read `main.py` first.
"""

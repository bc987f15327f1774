"""The command ``taskgraph``.

Its files parse arguments and print, and leave the work to the folders below. It may import `doctor` and `report`, and
all layers below. Read `main.py` first.
"""

"""The journal of files.

It lets the files of a program with `taskgraph.steps` go back with its variables (docs/loops/outputs.md). It may import
`launch`, and all layers below. Read `records.py` first.
"""

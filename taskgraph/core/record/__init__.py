"""The record of a run: what it holds, its format, and what follows from it.

Nothing here does I/O, so a live job and a report judge it alike. It may import `protocol`, and all layers below. Read
`model.py` first.
"""

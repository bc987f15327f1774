"""What each task owns of a process that it shares: variables of modules, libraries, imports, and settings.

It may import what `loops.run` may, the files of `loops.run`, and its other folders that do not import this one. Read
`private.py` first.
"""

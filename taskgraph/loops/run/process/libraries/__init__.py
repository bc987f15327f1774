"""The state that a program has within libraries, and within its own compiled code.

It may import what `loops.run` may, the files of `loops.run`, and its other folders that do not import this one. Read
`values.py` first.
"""

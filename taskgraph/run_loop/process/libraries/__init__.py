"""The state that a program has within libraries, and within its own compiled code.

It may import what `run_loop` may, the files of `run_loop`, and its other folders that do not import this one. Read
`values.py` first.
"""

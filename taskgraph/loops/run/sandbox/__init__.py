"""What a job replaces in Python and in libraries, so that code can run a second time.

It may import what `loops.run` may, the files of `loops.run`, and its other folders that do not import this one. Read
`world.py` first.
"""

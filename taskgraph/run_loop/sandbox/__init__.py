"""What a job replaces in Python and in libraries, so that code can run a second time.

It may import what `run_loop` may, the files of `run_loop`, and its other folders that do not import this one. Read
`world.py` first.
"""

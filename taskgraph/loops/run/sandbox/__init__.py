"""What a job replaces in Python and in libraries, so that code can run a second time.

Read `world.py` first.
"""

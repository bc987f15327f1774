"""Give each task its own values of the state inside libraries, and inside the program's own compiled code.

Read `values.py` first.
"""

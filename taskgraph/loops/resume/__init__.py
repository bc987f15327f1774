"""What a snapshot records of the way to a step, and what happens if the program has changed since.

Both kinds of loop resume through it. It may import `state`, and all layers below. Read `task_state.py` first.
"""

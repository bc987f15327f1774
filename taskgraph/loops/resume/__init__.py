"""Define what a loop's snapshot contains, and resume from it although the program has changed.

Both `taskgraph.steps` and `taskgraph.run` use this package. It may import `state`, and all layers below. Read
`task_state.py` first.
"""

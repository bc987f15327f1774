"""A task's state is whatever its attributes hold, and epochs may change nothing else.

Read `state.py` first. It says what a snapshot contains. `tracking.py` finds the objects of a task that have changed,
`pickles.py` pickles them, and `restore.py` and `merge.py` put them back. `variables.py` shows them to readers and to
comparisons. `process.py` has what the tasks of a process have in common, and `outside.py` watches the objects of the
driver. `earlier.py` opens checkpoints that have only protected state.
"""

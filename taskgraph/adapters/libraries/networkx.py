"""NetworkX, tested with 3.6: its graphs are plain Python objects, and its modules hold no state.

There is nothing to declare, but `taskgraph.steps` searches the variables of every library without an adapter. Here it
would warn about the counter in ``argmap``, which only names the wrappers that NetworkX compiles on their first call.
"""

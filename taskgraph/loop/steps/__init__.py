"""`taskgraph.steps`: one line that protects the loop of a program as it is."""

"""Let the files of a program with `taskgraph.steps` go back with its variables (docs/outputs.md)."""

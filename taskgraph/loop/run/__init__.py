"""All that only `taskgraph.run` needs. Nothing else in `taskgraph.loop` imports it."""

"""Graph programs: `taskgraph.Job`, and the topologies that relate its tasks.

It may import `adapters`, and all layers below. Read `job.py` first.
"""

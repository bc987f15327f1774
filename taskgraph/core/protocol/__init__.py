"""The decision logic of a job, as pure functions and state machines.

Nothing in this package does I/O, so the simulator can run the same rules as a real job. It may import only the modules
at the top level of `taskgraph`. Read `member.py` first.
"""

"""The decisions of a job, as pure functions and state machines.

Nothing here does I/O, so the simulator can run the same rules as a job. It may import only the files at the top of the
package. Read `member.py` first.
"""

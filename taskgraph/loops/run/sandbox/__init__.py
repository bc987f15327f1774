"""Patches to Python and to libraries that make it safe to run the user's function a second time.

After a failure, `taskgraph.run` restarts the function, so its setup code and the rolled-back steps run again. These
modules make the repeated code see what it saw the first time, and keep it from repeating its side effects.

Read `recording.py` first. It has what the repeated code sees, and `kept_files.py` what it must not do again.
"""

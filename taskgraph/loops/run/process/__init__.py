"""What each task owns of a process that it shares: variables of modules, libraries, imports, and settings.

Read `private.py` first.
"""

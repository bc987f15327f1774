"""The loop over epochs, and what it asks in each of them.

Read `epoch_loop.pyx` first.
"""

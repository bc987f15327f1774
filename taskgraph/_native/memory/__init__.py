"""Memory for arrays and messages, and buffers that stay in place without the GIL.

Read `message.pyx` first.
"""

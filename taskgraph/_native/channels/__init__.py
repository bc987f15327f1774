"""Channels, processors, and the runners that deliver values to them.

Read `channel.pyx` first.
"""

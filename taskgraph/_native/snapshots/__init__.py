"""The slots of a host, and the copies that travel to backups.

Read `slots.pyx` first.
"""

"""The communicator of `tg.run`, its mailboxes, and its steps.

Read `mailbox.pyx` first.
"""

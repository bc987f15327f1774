"""Walks over Python objects, and the access to CPython's internals that saving them needs.

Read `objects.pyx` first.
"""

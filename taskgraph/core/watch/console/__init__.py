"""What a job prints for people: its progress, survived failures, and why it failed.

It may import what `watch` may, the files of `watch`, and its other folders that do not import this one. Read
`reporter.py` first.
"""

"""What a job prints for people: its progress, survived failures, and why it failed.

Read `reporter.py` first.
"""

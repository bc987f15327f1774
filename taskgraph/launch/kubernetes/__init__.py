"""The manifest of a job, and how its pods reach each other.

Nothing here talks to the API server. Read `manifest.py` first.
"""

"""The manifest of a job, and how its pods reach each other.

Nothing here talks to the API server. It may import what `launch` may, the files of `launch`, and its other folders that
do not import this one. Read `manifest.py` first.
"""

"""What a pool needs to know about particular libraries.

It may import the other modules of `pools`. Read `joblib.py` first.
"""

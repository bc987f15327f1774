"""The threads and kernels of numeric libraries, on which the last bits of a result depend.

It may import what `rank` may. Read `agreement.py` first.
"""

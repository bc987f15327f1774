"""Find the variables of a running loop, including those within closures and libraries.

It may import `adapters`, and all layers below. Read `loop_frame.py` first.
"""

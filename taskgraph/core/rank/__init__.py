"""How a rank starts, joins the parts of the engine, and ends.

The three kinds of program start their jobs here. It may import `watch`, and all layers below. Read `rank.py` first.
"""

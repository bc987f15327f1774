"""What a task is written against: its context, its channels and its framework.

A graph program uses these directly, and the two kinds of loop are built from them. It may import `record`, and all
layers below. Read `task.py` first.
"""

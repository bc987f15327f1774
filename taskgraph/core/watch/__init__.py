"""Let people watch a job: each rank samples what it does, and one of them keeps the record of the run.

It may import `engine`, and all layers below. Read `sampler.py` first.
"""

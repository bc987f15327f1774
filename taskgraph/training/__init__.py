"""A data-parallel trainer for PyTorch: a ready-made graph.

It may import `graph` and the layers below it. Read `learner.py` first. It composes a step, which `process.py`
computes. `definition.py` connects both to the engine.
"""

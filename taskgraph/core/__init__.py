"""The engine: it runs tasks in epochs, keeps their snapshots, and recovers from failures.

A program defines its job (`definition.py`) and starts it (`base_job.py`), and `replicas.py` calls its tasks. It may
import `_native`, and the files at the top of the package. Read `definition.py` first.
"""

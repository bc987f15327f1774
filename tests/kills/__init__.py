"""Random kills of real jobs that take every path of the engine.

A seed draws a job, its options, its thresholds and its failures (`plans`). The job runs under ``mpirun`` on simulated
hosts (`program`), and must have the result of plain NumPy (`model`). `series` runs many, and counts what they have met.
"""

"""Control the thread counts of numeric libraries, and compare their CPU kernels.

Both affect rounding, and so the last bits of a result. This package may import the same layers as
`taskgraph.core.rank`. Read `agreement.py` first.
"""

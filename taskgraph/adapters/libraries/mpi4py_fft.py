"""mpi4py-fft, for `taskgraph.steps`: plans and pencils are made again. A `DistArray` is an array like any other.

Tested with 2.0.
"""

from __future__ import annotations

import numpy as np

from taskgraph.adapters import declare, within

declare(lambda cls: within("mpi4py_fft")(cls) and not issubclass(cls, np.ndarray), handle=True)

"""mpi4py-fft, for `taskgraph.steps`: plans and pencils are made again. A `DistArray` is an array like any other."""

from __future__ import annotations

import numpy as np

from taskgraph.loop.state.adapter import adapt_for_steps, within
from taskgraph.loop.state.kinds import HANDLE

adapt_for_steps(lambda cls: within("mpi4py_fft")(cls) and not issubclass(cls, np.ndarray), HANDLE)

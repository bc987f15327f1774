"""The header of a message, the pieces of its payload, and the arrays that a value is received into."""

import numpy as np
from numpy.typing import NDArray

__pyx_capi__: dict[str, object]
"""The functions that other compiled modules import."""

def copy_of_buffer(buffer: memoryview) -> NDArray[np.uint8]: ...

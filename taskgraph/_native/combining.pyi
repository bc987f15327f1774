import numpy as np

from taskgraph.tasks.codec import Codec

class Combiner:
    @property
    def ufunc(self) -> np.ufunc: ...
    def __init__(self, op: str, codec: Codec) -> None: ...

import numpy as np
from typing_extensions import disjoint_base

from taskgraph.core.tasks.codec import Codec

__pyx_capi__: dict[str, object]

DEEPEST_VALUE: int

def read_only(value: object, codec: Codec) -> object: ...

@disjoint_base
class Combiner:
    @property
    def ufunc(self) -> np.ufunc: ...
    def __init__(self, op: str, codec: Codec) -> None: ...

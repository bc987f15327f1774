import numpy as np

__pyx_capi__: dict[str, object]

class Mismatch(ValueError): ...

def ufunc_of(op: str) -> np.ufunc | None: ...

"""The memory of large values."""

__pyx_capi__: dict[str, object]
"""The functions that other compiled modules import."""

def bypass_pool(bypasses: bool) -> None: ...
def pool_state() -> tuple[int, int, int]: ...

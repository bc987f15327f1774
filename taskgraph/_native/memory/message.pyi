"""The header of a message, and the memory that a value is received into."""

__pyx_capi__: dict[str, object]
"""The functions that other compiled modules import."""

"""A message up to this size, header included, is sent in one piece; a longer one as header, then payload. In bytes."""

def bypass_pool(bypasses: bool) -> None: ...
def pool_state() -> tuple[int, int, int]: ...

"""What a rank tells its supervisor about an exception for which its host may be to blame."""

from __future__ import annotations

from taskgraph.data_classes import NamedTuple
from taskgraph.ids import Host


class HostFailure(NamedTuple):
    """An exception for which a host may be to blame: a device error, or any error in the setup code of a relaunch.

    Attributes
    ----------
    is_of_device
        Whether a device has failed.
    is_of_program
        Whether the program is to blame after all, because its setup code cannot run twice. `why` then says what to
        change.
    is_of_launcher
        Whether the environment variables that the launcher sets are the suspected cause.
    """

    host: Host
    why: str
    is_of_device: bool
    time: float = 0.0
    is_of_program: bool = False
    is_of_launcher: bool = False

    def __str__(self) -> str:
        return f"{'a device' if self.is_of_device else 'a rank'} on {self.host} failed with {self.why}"

import enum
from collections.abc import Callable, Container, Iterable
from typing import Any, final

class Form(enum.IntFlag):
    OTHER = 0
    NUMBER = 1
    ARRAY = 2
    TUPLE = 3
    LIST = 4
    DICT = 5
    OBJECT = 6

@final
class RecordSums:
    def __init__(
        self,
        form_of_class: Callable[[type], Form],
        attributes_of: Callable[[object], dict[str, object]],
        label_of: Callable[[object, int], str],
        checksum_of_other: Callable[[object], int],
        left_out: tuple[type, ...],
        excluded: Iterable[Container[int]],
        lowest_address: int,
    ) -> None: ...
    @property
    def arrays(self) -> set[int]: ...
    def checksum(self, container: object, seen: dict[int, object]) -> tuple[int, list[tuple[str, object]]]: ...

def private_runs(
    items: list[Any], first: int, stop: int, references: int, numbers: Container[type], shortest: int
) -> list[tuple[int, int, list[str], bool]]: ...

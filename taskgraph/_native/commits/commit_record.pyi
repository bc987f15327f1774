from typing import Self, TypeAlias, final

from typing_extensions import Buffer

_Record: TypeAlias = tuple[int, int, int, int, int, int, int]

LINE: int

@final
class CommitRecord:
    def __new__(cls, memory: Buffer, index: int) -> Self: ...
    def record(
        self, generation: int, safe: int, committed_called: int, end_boundary: int, exit_status: int
    ) -> None: ...
    def mark_over(self, generation: int, status: int) -> None: ...

def read(memory: Buffer) -> list[_Record]: ...

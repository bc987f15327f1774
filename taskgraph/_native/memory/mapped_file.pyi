from typing import Final, Self, final

from typing_extensions import Buffer

HUGE_PAGE: Final[int]

@final
class MappedFile(Buffer):
    def __new__(cls, descriptor: int) -> Self: ...
    def __len__(self) -> int: ...
    def advise(self, advice: int, start: int, size: int) -> bool: ...

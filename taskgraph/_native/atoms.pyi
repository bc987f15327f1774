from collections.abc import Container, Iterable, Mapping

def checksum_of_atoms(container: object) -> int: ...
def integers_above(container: Iterable[object], least: int) -> list[int]: ...

class SkipsAtoms:
    paths: Mapping[int, str]
    watched: Container[int]
    replaced: Container[type]
    def persistent_id(self, value: object) -> object: ...

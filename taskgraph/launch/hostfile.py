"""Read lists of hosts as the launchers of Open MPI and MPICH take them: in files, and in options."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path

from taskgraph.data_classes import NamedTuple
from taskgraph.errors import UsageError

_FILE_OPTIONS = ("--hostfile", "-hostfile", "--machinefile", "-machinefile", "-f")
_LIST_OPTIONS = ("--host", "-host", "-H", "--hosts", "-hosts")
_ENTRY = re.compile(r"(?P<host>\w[\w.@-]*)(?::(?P<slots>\d+))?(?P<more>(?:\s+[\w-]+\s*=\s*\S+)*)")
_SETTING = re.compile(r"([\w-]+)\s*=\s*(\S+)")
_COUNTS = ("slots", "cpu", "count", "max_slots", "max-slots")


class HostOptions(NamedTuple):
    """The options of a launcher, with those that list hosts apart.

    Attributes
    ----------
    files, lists
        The values of options such as ``--hostfile`` and ``--host``.
    words
        These options as they were typed.
    others
        All other options.
    """

    files: list[str]
    lists: list[str]
    words: list[str]
    others: list[str]

    @classmethod
    def split(cls, options: Sequence[str]) -> HostOptions:
        """Sort the options of a launcher."""
        found, words = cls([], [], [], []), iter(options)
        for word in words:
            option, equals, value = word.partition("=")
            if option in _FILE_OPTIONS or option in _LIST_OPTIONS:
                value = value if equals else next(words, "")
                (found.files if option in _FILE_OPTIONS else found.lists).append(value)
                found.words.extend((option, value))
            else:
                found.others.append(word)
        return found

    def read(self, cores: int) -> dict[str, int]:
        """Return the slots of each host. As in Open MPI, ``--host`` chooses among the hosts of a file.

        Raises
        ------
        UsageError
            A file cannot be read, or an entry is no host.
        """
        in_files: Counter[str] = Counter()
        for file in self.files:
            in_files.update(read_hostfile(Path(file), cores))
        entries = [entry.strip() for text in self.lists for entry in text.split(",") if entry.strip()]
        if not entries and not in_files:
            raise UsageError(f"{' '.join(self.words)} names no host")
        return _slots((_entry(entry, "--host") for entry in entries), in_files, 1) if entries else dict(in_files)


def read_hostfile(path: Path, cores: int) -> dict[str, int]:
    """Return the slots of each host of a file (`parse_hostfile`). Raises UsageError."""
    return parse_hostfile(read_text(path), cores, str(path))


def read_text(path: Path) -> str:
    """Return the text of a hostfile. Raises UsageError."""
    try:
        return path.read_text(encoding="utf-8-sig")
    except (OSError, UnicodeError) as error:
        raise UsageError(f"cannot read the hostfile {str(path)!r}: {getattr(error, 'strerror', error)}") from None


def parse_hostfile(text: str, cores: int, name: str = "the hostfile") -> dict[str, int]:
    """Return the slots of each host, in the order of their first lines.

    A line is ``host``, ``host:4`` or ``host slots=4``. The lines of a host add up, and one without a number counts as
    one slot. A host that has only such a line gets a slot for each of `cores`.

    Raises
    ------
    UsageError
        A line is no host.
    """
    lines = enumerate((line.partition("#")[0].strip() for line in text.splitlines()), 1)
    return _slots((_entry(line, f"line {number} of {name}") for number, line in lines if line), {}, cores)


def _entry(text: str, where: str) -> tuple[str, int | None]:
    match = _ENTRY.fullmatch(text)
    if match is not None:
        settings = {key.lower(): value for key, value in _SETTING.findall(match["more"])}
        count = match["slots"] or next((settings[key] for key in _COUNTS if key in settings), None)
        if count is None or count.isdecimal():
            return match["host"], None if count is None else int(count)
    raise UsageError(
        f"{where} has {text!r}, which is not a host: write something like 'node1', 'node1:4' or 'node1 slots=4'"
    )


def _slots(entries: Iterable[tuple[str, int | None]], known: dict[str, int], default: int) -> dict[str, int]:
    counts: dict[str, list[int | None]] = {}
    for host, count in entries:
        counts.setdefault(host, []).append(count)
    slots = {
        host: known.get(host, default) if found == [None] else sum(1 if one is None else one for one in found)
        for host, found in counts.items()
    }
    return {host: count for host, count in slots.items() if count}

"""Decide which licenses and notices apply to the files of a project that were compiled into an executable.

Go knows a file by its import path, such as ``go.etcd.io/etcd/pkg/crc/crc.go``, whereas a project's records begin at its
own root, as in ``pkg/crc/crc.go``. So a record applies if it matches the end of a path. That can name a license too
many, but never one too few.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from email import message_from_string
from fnmatch import fnmatchcase
from pathlib import PurePath

SPDX = {
    "apache-2": "Apache-2.0",
    "apache-2.0": "Apache-2.0",
    "bsd-2-clause": "BSD-2-Clause",
    "bsd-3-clause": "BSD-3-Clause",
    "bsd-3-clause~google": "BSD-3-Clause",
    "expat": "MIT",
    "go": "BSD-3-Clause",
    "mit": "MIT",
}
"""Debian's names for the licenses that a wheel may contain, in lower case, and their SPDX identifiers."""

_NOTICE = re.compile(r"(LICEN[CS]E|COPYING|NOTICE|PATENTS)(?!.*\.go$)", re.IGNORECASE)


class UnknownLicense(Exception):
    """A compiled file has no license, or one that nobody has yet found fit for the wheel."""


def licenses_of(record: str, compiled: Sequence[PurePath]) -> set[str]:
    """Return the SPDX identifiers that a ``debian/copyright`` gives to these files.

    The format is described in https://www.debian.org/doc/packaging-manuals/copyright-format/1.0/.
    """
    names = set()
    uncovered = set(compiled)
    for stanza in map(message_from_string, re.split(r"\n\s*\n", re.sub(r"(?m)^#.*\n", "", record))):
        for pattern in stanza.get("Files", "").split():
            if covered := {file for file in compiled if fnmatchcase(f"/{file}", f"*/{pattern}")}:
                names.update(re.split(r",? (?:and|or) ", stanza.get("License", "").partition("\n")[0].strip().lower()))
                uncovered -= covered
    if uncovered:
        raise UnknownLicense(f"its copyright file gives no license to {min(uncovered)}")
    if unknown := names - SPDX.keys():
        raise UnknownLicense(f"read the license {min(unknown)!r}, and add it to {__file__} if a wheel may contain it")
    return {SPDX[name] for name in names}


def is_notice(path: PurePath, compiled: Sequence[PurePath]) -> bool:
    """Tell whether a project's file is a license or a notice, at its root or in a folder above a compiled file."""
    if not _NOTICE.match(path.name):
        return False
    return len(path.parts) == 1 or any(f"/{path.parent}/" in f"/{file}" for file in compiled)

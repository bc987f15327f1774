"""Which licenses and notices the wheel carries for the files that were compiled into etcd."""

from pathlib import PurePath

import pytest

from buildsystem.licensing import UnknownLicense, is_notice, licenses_of

RECORD = """\
Format: https://www.debian.org/doc/packaging-manuals/copyright-format/1.0/

Files: *
Copyright: The authors
License: Apache-2.0

# a comment
Files:
 crc/*.go
 hash/sum.go
License: BSD-3-clause and Expat
 The text.

Files: debian/* tools/*
License: GPL-2+
"""


def compiled(*names):
    return [PurePath("src/example.org/store", name) for name in names]


def test_only_the_licenses_of_compiled_files_count():
    assert licenses_of(RECORD, compiled("main.go")) == {"Apache-2.0"}
    assert licenses_of(RECORD, compiled("main.go", "crc/table.go")) == {"Apache-2.0", "BSD-3-Clause", "MIT"}


def test_a_license_that_is_not_listed_stops_the_build():
    with pytest.raises(UnknownLicense, match="gpl-2"):
        licenses_of(RECORD, compiled("tools/dump.go"))


def test_so_does_a_file_without_a_license():
    with pytest.raises(UnknownLicense, match="main.go"):
        licenses_of("A copyright file in free form.\n", compiled("main.go"))


def test_notices_count_at_the_root_and_above_compiled_files():
    files = ["NOTICE", "License.md", "crc/LICENSE", "tools/LICENSE", "license.go", "README"]
    assert [file for file in files if is_notice(PurePath(file), compiled("crc/table.go"))] == files[:3]

"""The pages of a large slot are there before its first snapshot, and huge where the kernel has such pages."""

from __future__ import annotations

import errno
import mmap
import os
import platform
import re
import tempfile
from pathlib import Path

import numpy as np
import pytest

from taskgraph._native.memory.mapped_file import HUGE_PAGE, MappedFile
from taskgraph.core.snapshots import pages

MIB = 1 << 20
START, SIZE = MIB + 4096, 40 * MIB


@pytest.fixture
def file():
    with tempfile.TemporaryFile(dir="/dev/shm") as file:
        file.truncate(64 * MIB)
        yield file.fileno()


def huge_bytes(mapped):
    address = np.frombuffer(mapped, np.uint8).ctypes.data
    found = re.search(rf"(?ms)^{address:x}-.*?^ShmemPmdMapped: *(\d+)", Path("/proc/self/smaps").read_text())
    return int(found[1]) << 10


@pytest.mark.parametrize(("start", "size"), [(0, 2.25), (0.75, 2.5), (1.25, 0.5)])
def test_a_range_that_ends_within_a_page_is_given_back_without_its_neighbors(file, start, size):
    start, size, page = int(start * mmap.PAGESIZE), int(size * mmap.PAGESIZE), mmap.PAGESIZE
    mapped = MappedFile(file)
    content = np.frombuffer(mapped, np.uint8, 4 * page)
    content[:] = 1
    pages.remove(mapped, start, size)
    assert content[:start].all() and content[start + size :].all()
    assert content[page] == (size < page)


@pytest.mark.parametrize("has_huge_pages", [True, False])
def test_a_range_gets_its_pages_and_no_others_and_keeps_its_content(file, monkeypatch, has_huge_pages):
    monkeypatch.setattr(pages, "has_huge_pages", lambda: has_huge_pages)
    mapped = MappedFile(file)
    memoryview(mapped)[2 * HUGE_PAGE] = 7
    pages.provide(file, mapped, START, SIZE)
    assert 512 * os.fstat(file).st_blocks == SIZE
    assert os.pread(file, 1, 2 * HUGE_PAGE) == b"\7"
    pages.remove(mapped, START, SIZE)
    assert os.fstat(file).st_blocks == 0


def test_huge_pages_serve_each_process_that_maps_the_file(file):
    if not pages.has_huge_pages() or tuple(map(int, re.findall(r"\d+", platform.release())[:2])) < (6, 1):
        pytest.skip("this kernel gives shared memory no huge pages")
    pages.provide(file, MappedFile(file), START, SIZE)
    other = MappedFile(file)
    assert not np.frombuffer(other, np.uint8, SIZE, START).any()
    assert huge_bytes(other) >= HUGE_PAGE


def test_huge_pages_that_are_turned_off_are_not_used(tmp_path):
    (tmp_path / "hpage_pmd_size").write_text(f"{HUGE_PAGE}\n")
    (tmp_path / "enabled").write_text("always madvise [never]\n")
    assert not pages.has_huge_pages(tmp_path)
    assert not pages.has_huge_pages(tmp_path / "missing")


def test_a_range_that_does_not_fit_is_given_back(file, monkeypatch):
    def allocate(descriptor, start, size, allocate=os.posix_fallocate):
        if start > 20 * MIB:
            raise OSError(errno.ENOSPC, "No space left on device")
        allocate(descriptor, start, size)

    monkeypatch.setattr(os, "posix_fallocate", allocate)
    with pytest.raises(OSError, match="No space"):
        pages.provide(file, MappedFile(file), START, SIZE)
    assert os.fstat(file).st_blocks == 0


def test_a_mapping_refuses_an_empty_file_and_a_range_beyond_its_end(file):
    with pytest.raises(ValueError, match="4096 bytes at"):
        MappedFile(file).advise(0, 64 * MIB, 4096)
    os.ftruncate(file, 0)
    with pytest.raises(OSError, match="Invalid argument"):
        MappedFile(file)

"""The stand-in has the traits for which the other tests rely on it."""

import errno
import fcntl
import os

import pytest


def test_its_hosts_share_files_but_not_locks(mount):
    one, other = mount(hosts=2).hosts
    with open(one / "file", "w") as first, open(one / "file") as second, open(other / "file") as remote:
        fcntl.flock(first, fcntl.LOCK_EX)
        fcntl.flock(remote, fcntl.LOCK_EX | fcntl.LOCK_NB)
        with pytest.raises(BlockingIOError):
            fcntl.flock(second, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_its_times_are_whole_seconds_its_links_symbolic_and_its_directories_refuse_a_sync(mount):
    (place,) = mount().hosts
    (place / "file").write_text("content")
    os.link(place / "file", place / "link")
    assert (place / "link").readlink() == place / "file"
    assert (place / "file").stat().st_mtime_ns % 10**9 == 0
    directory = os.open(place, os.O_RDONLY)
    with pytest.raises(OSError, match=os.strerror(errno.EINVAL)):
        os.fsync(directory)
    os.close(directory)


def test_it_can_lack_locks_and_links(mount):
    (place,) = mount(locks="missing", links="refused").hosts
    with open(place / "file", "w") as file:
        for lock in fcntl.flock, fcntl.lockf:
            with pytest.raises(OSError, match=os.strerror(errno.ENOSYS)):
                lock(file, fcntl.LOCK_EX)
    with pytest.raises(PermissionError):
        os.link(place / "file", place / "link")

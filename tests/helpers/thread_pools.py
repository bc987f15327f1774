"""End the thread pools that a test's programs leave in the process of pytest."""

import gc
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest


@pytest.fixture(autouse=True)
def ends_thread_pools():
    """A later test would take their threads for those of its own program."""
    before = set(threading.enumerate())
    yield
    if left := {one for one in set(threading.enumerate()) - before if one.name.startswith("ThreadPoolExecutor")}:
        for pool in [one for one in gc.get_objects() if type(one) is ThreadPoolExecutor and left & one._threads]:
            pool.shutdown()

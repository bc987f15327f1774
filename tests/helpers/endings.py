"""The ends of processes: waiting for one without collecting its status, and the words that report it."""

import os
import re
import time

import psutil

KERNEL_KEEPS_STATUS = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) >= (6, 15)
"""Whether a process's status can still be read after its parent has waited for it."""


def ended_as(words: str) -> str:
    """Return a pattern for the report of a rank's end. An older kernel loses `words` if the launcher waits first."""
    return rf"pid \d+ {words}" if KERNEL_KEEPS_STATUS else rf"pid \d+ (?:{words}|ended)"


def has_ended(process: psutil.Process, within_s: float) -> bool:
    until = time.monotonic() + within_s
    try:
        while process.status() != psutil.STATUS_ZOMBIE:
            if time.monotonic() > until:
                return False
            time.sleep(0.05)
    except psutil.NoSuchProcess:
        pass
    return True

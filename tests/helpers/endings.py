"""Wait for the end of a process without collecting its status. Not every build of Python has pidfds."""

import time

import psutil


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

"""Recognize the values that differ between two runs of the same computation.

These are readings of clocks, the names of the host, the process and the batch job, temporary directories, and
credentials. A job replaces them by a placeholder before it compares its values with those of a stored job.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Mapping
from contextlib import suppress

from taskgraph.core.system.invocation import batch_job_ids, without_scratch, working_directory

_CREDENTIAL = re.compile(r"(token|secret|passw(or)?d|credentials?|netrc|(api|access|secret)_?key(_id)?)\W*$", re.I)
_SHORTEST_CREDENTIAL, _LARGEST_CREDENTIAL = 8, 16 << 10
"""A shorter text may be the token of a language model, and a larger file its training data."""
_WEEK_S = 7 * 86400


def is_credential(name: str, text: str) -> bool:
    """Return whether a variable holds a credential, judging by its name."""
    return len(text) >= _SHORTEST_CREDENTIAL and text[0] not in "<[" and bool(_CREDENTIAL.search(name))


def is_credential_variable(name: str) -> bool:
    """Return the same for an environment variable."""
    return is_credential(name, os.environ.get(name, ""))


def is_credential_file(path: str) -> bool:
    """Return whether a file holds a credential, judging by its name."""
    with suppress(OSError):
        return bool(_CREDENTIAL.search(os.path.splitext(path)[0])) and os.path.getsize(path) < _LARGEST_CREDENTIAL
    return False


def is_volatile_number(number: float) -> bool:
    """Return whether a number is the time, a deadline, or the id of this process or batch job."""
    is_now = abs(number) < 1e30 and any(abs(number / unit - time.time()) < _WEEK_S for unit in (1, 10**9))
    return bool(is_now or (number > 1000 and str(number) in (str(os.getpid()), *batch_job_ids(os.environ))))


def is_start_time(number: float) -> bool:
    """Return whether a number is a recent reading of `time.time`, with all its digits."""
    return 0 <= time.time() - number < _WEEK_S and number != round(number, 3)


def stamp_of_today() -> str:
    """Return a pattern for today's date, with the time after it."""
    return time.strftime(r"%Y\W?%m\W?%d") + r"(\D?\d\d\D?\d\d(\D?\d\d(\.\d+)?)?)?"


def stamp_of_run() -> str:
    """Return a pattern for today's date with the time after it, and for the id of the batch job."""
    ids = [rf"(?<![\d.]){re.escape(job)}(?!\d)" for job in batch_job_ids(os.environ)]
    return "|".join([stamp_of_today(), *ids])


class SteadyTexts:
    """Replaces what differs in each run within texts. It reads the environment once."""

    def __init__(self, environ: Mapping[str, str] = os.environ) -> None:
        host, directory = os.uname().nodename, working_directory()
        self._hosts = {host, host.partition(".")[0]}
        # A short name of a host, such as "gpu", counts only as a whole text.
        words = [name for name in self._hosts if re.search(r"\d", name) and len(name) > 3]
        words += [text.strip() for name, text in environ.items() if is_credential(name, text.strip())]
        words += [directory] if directory != "/" else []
        literal = (rf"(?<![A-Za-z0-9]){re.escape(word)}(?![A-Za-z0-9])" for word in sorted(words, key=len)[::-1])
        self._pattern = re.compile("|".join([*literal, stamp_of_run(), r"/tmp\w{8}\b"]))

    def __call__(self, name: str, text: str) -> str:
        """Return the steady form of a variable's text."""
        if text in self._hosts or is_credential(name, text):
            return "*"
        return self._pattern.sub("*", without_scratch(text) if "/" in text else text)

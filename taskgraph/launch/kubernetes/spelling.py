"""Turn names and amounts as people type them into what Kubernetes accepts."""

from __future__ import annotations

import re
import unicodedata
from decimal import Decimal

from taskgraph.errors import UsageError

_LONGEST_NAME = 50
"""The name of a pod has at most 63 characters, with its index and five random ones."""
_MEMORY = re.compile(r"\s*([0-9]+(?:\.[0-9]*)?|\.[0-9]+)\s*([kmgt]i?)b?\s*", re.IGNORECASE)
_CPUS = re.compile(r"\s*([0-9]+(?:\.[0-9]*)?|\.[0-9]+)\s*(m?)\s*")


def object_name(text: str) -> str:
    """Return a name that a Job, a Service and a host may have: ``My_Model.v2`` becomes ``my-model-v2``."""
    plain = unicodedata.normalize("NFKD", text).encode("ascii", "ignore").decode().lower()
    name = "-".join(re.findall(r"[a-z0-9]+", plain))
    return (name if name[:1].isalpha() else f"job-{name}")[:_LONGEST_NAME].rstrip("-")


def memory(text: str) -> str:
    """Return an amount of memory as a quantity. ``512m`` means megabytes, not thousandths of a byte.

    Raises
    ------
    UsageError
        It has no unit, or is no amount.
    """
    found = _MEMORY.fullmatch(text)
    if found is None or not Decimal(found[1]):
        raise UsageError(f"{text!r} is not an amount of memory: write it with a unit, such as 8Gi, 8G or 512Mi")
    unit = found[2].capitalize()
    return f"{Decimal(found[1]).normalize():f}{'k' if unit == 'K' else unit}"


def cpus(text: str) -> str:
    """Return a number of CPUs as a quantity.

    Raises
    ------
    UsageError
        It is no number, or less than a thousandth.
    """
    found = _CPUS.fullmatch(text)
    thousandths = 0 if found is None else int(Decimal(found[1]) * (1 if found[2] else 1000))
    if not thousandths:
        raise UsageError(f"{text!r} is not a number of CPUs: write something like 4, 0.5 or 500m")
    return f"{thousandths}m" if thousandths % 1000 else str(thousandths // 1000)


def literal(text: str) -> str:
    """Return what Kubernetes turns into this text in a command or a variable, where it expands ``$(NAME)``."""
    return text.replace("$", "$$")

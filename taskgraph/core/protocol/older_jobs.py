"""Fill in what earlier releases have not stored about a job, so that all other code sees only today's form.

Each function takes the parsed JSON of one kind of record, and is called by the one function that decodes that kind. To
add a field to such a record, give it here the value that describes an older job. A field of a data class that
`typed_json` reads needs only a default.

Two things cannot be settled here. A fact that has no substitute stays empty, and its comparison finds no difference.
And a digest of an earlier version cannot be converted, so the code that compares it computes today's in the old way.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from taskgraph.core.protocol.inventory import NO_END

_OF_MANIFEST = {
    "revision": 0,
    "shut_down": False,
    "after_error": False,
    "arguments": None,
    "numerics": None,
    "exit_status": NO_END,
    "facts": None,
}
_OF_FORMAT_1 = {"number": 0, "inputs": (), "epochs": None, "final": False, "base": None}
_OF_HEAD = {"made": 0, "base": "", "runs": (), "shares": (), "began": ()}
_OF_ORIGIN: Mapping[str, Any] = {"temporary": {}, "versions": {}, "written": (), "missing": ()}


def filled_manifest(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a manifest. ``"started"`` orders the runs of format 1, which have no numbers."""
    filled = {**_OF_MANIFEST, **fields}
    if fields["format"] == 1:
        return {**_OF_FORMAT_1, **filled, "started": (float(fields["started"]), int(fields["attempt"]))}
    return filled | {"started": (0.0, 0)}


def filled_head(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of the head of a task's file."""
    return {**_OF_HEAD, **fields}


def filled_origin(origin: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the record of a run's source, command and input files (`taskgraph.loops.resume.provenance`)."""
    if "source" not in origin:  # the run has recorded none of these
        return origin
    if origin.get("launch") is None:  # it has its directory and environment only as the program had changed them
        origin = {**origin, "launch": {"arguments": origin["command"][1:]}}
    return {**_OF_ORIGIN, **origin}

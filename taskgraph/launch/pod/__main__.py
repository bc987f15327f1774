"""What Open MPI's launcher runs in place of ssh: ``python -P .../pod/__main__.py PORT SECRET UID ADDRESS COMMAND...``.

One of these runs for each pod at the same time. So, like a keeper, it does not import the package's own ``__init__``.
"""

from __future__ import annotations

import json
import sys
from contextlib import closing
from pathlib import Path
from types import ModuleType

from taskgraph.notices import say

_ANSWER_S = 60.0


def main(port: str, secret: str, uid: str, address: str, *command: str) -> int:
    """Ask the agent of a pod to start a daemon. Return 0, or else 255 as ssh does."""
    package = ModuleType("taskgraph")
    package.__path__ = [str(Path(__file__).resolve().parents[2])]
    sys.modules["taskgraph"] = package
    from taskgraph.launch.kubernetes.link import Link

    try:
        with closing(Link.dial(address, int(port), Path(secret))) as link:
            link.send(json.dumps({"uid": uid, "daemon": " ".join(command)}))
            problem = json.loads(link.receive(_ANSWER_S))
    except OSError as error:
        problem = str(error)
    if problem:
        say(f"the pod at {address} could not start its daemon: {problem}")
    return 255 if problem else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))

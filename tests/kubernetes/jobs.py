"""A job in the lab, started and disturbed as a user would: by the manifest and kubectl."""

from __future__ import annotations

import json
import re
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import IO, Any, TypeVar

from tests.kubernetes.image import IMAGE
from tests.kubernetes.lab import Lab

T = TypeVar("T")

_PATIENCE_S = 150.0
_INDEX = "batch.kubernetes.io/job-completion-index"
# All pods share the cores of one machine.
_SMALL = ("--cpus", "0.1", "--env", "TASKGRAPH_WAITING=yield", "--env", "OMPI_MCA_mpi_yield_when_idle=1")


class Job:
    """A job that was applied. It collects the logs of its pods while they exist, since they vanish with them."""

    def __init__(self, lab: Lab, *arguments: object) -> None:
        self.lab = lab
        self.lines: list[str] = []
        self._read = 0
        self._earlier = set((lab.state / "log/pods").glob("*/*/0.log"))
        manifest = lab.run("taskgraph", "kubernetes", "manifest", "--image", IMAGE, *_SMALL, *arguments)
        created = self.kubectl("apply", "--warnings-as-errors", "-o", "name", "-f", "-", stdin=manifest)
        self.name = created.split("/")[-1].strip()
        self._removed = threading.Event()
        self._collector = threading.Thread(target=self._collect)
        self._collector.start()

    def kubectl(self, *arguments: object, stdin: str = "") -> str:
        return self.lab.run("kubectl", *arguments, stdin=stdin)

    def remove(self) -> None:
        try:
            own = f"app.kubernetes.io/instance={self.name}"
            self.kubectl("delete", "job,service,secret,networkpolicy", "-l", own, "--cascade=foreground")
        finally:
            self._removed.set()
            self._collector.join()

    # ---- looking ----

    @property
    def log(self) -> str:
        """All lines so far, as ``TIME INDEX: TEXT``."""
        return "\n".join(self.lines)

    def pods(self) -> dict[int, Any]:
        """Return the newest pod of each index."""
        found = json.loads(self.kubectl("get", "pods", "-l", f"job-name={self.name}", "-o", "json"))["items"]
        found.sort(key=lambda pod: pod["metadata"]["creationTimestamp"])
        return {int(pod["metadata"]["labels"][_INDEX]): pod for pod in found}

    def until(self, what: str, look: Callable[[], T | None]) -> T:
        deadline = time.monotonic() + _PATIENCE_S
        while not (found := look()):
            assert time.monotonic() < deadline, f"waited in vain for {what}"
            time.sleep(0.5)
        return found

    def says(self, pattern: str) -> re.Match[str]:
        """Wait for a line after the last one that was waited for, and after the last event."""

        def look() -> re.Match[str] | None:
            while self._read < len(self.lines):
                self._read += 1
                if found := re.search(pattern, self.lines[self._read - 1]):
                    return found
                assert "so the Kubernetes Job fails too" not in self.lines[self._read - 1], (
                    f"the Job has failed before {pattern!r}"
                )
            return None

        return self.until(repr(pattern), look)

    def runs(self, on: int) -> None:
        """Wait until the job has begun on so many pods."""
        self.says(rf" the job runs on {on} pods?\b")

    def computes(self, on: int) -> int:
        """Wait until the job has made some steps on so many pods. Return the first that it prints."""
        self.runs(on)
        first = int(self.says(r": made step (\d+)")[1])
        self.says(rf": made step {first + 5}$")
        return first

    def outcome(self) -> tuple[str, str]:
        """Wait for the end of the Job. Return ``Complete`` or ``Failed``, and the reason."""

        def look() -> tuple[str, str] | None:
            status = json.loads(self.kubectl("get", "job", self.name, "-o", "json"))["status"]
            ends = [one for one in status.get("conditions", ()) if one["type"] in ("Complete", "Failed")]
            return (ends[0]["type"], ends[0]["reason"]) if ends else None

        return self.until("the end of the Job", look)

    def _collect(self) -> None:
        files: dict[Path, IO[str]] = {}
        while not self._removed.wait(0.1):
            with suppress(FileNotFoundError):  # a pod has just been removed
                for path in set((self.lab.state / "log/pods").glob(f"default_{self.name}-*/*/0.log")) - self._earlier:
                    files[path] = files.get(path) or path.open()
            for path, file in files.items():
                index = path.parent.parent.name.removeprefix(f"default_{self.name}-").partition("-")[0]
                for line in file.readlines():
                    text = line.rstrip("\n").split(" ", 3)[-1].replace("\0", "")
                    self.lines.append(f"{line[11:21]} {index}: {text}")
        for file in files.values():
            file.close()

    # ---- disturbing ----

    def note(self, event: str) -> None:
        self.lines.append(f"{time.strftime('%T', time.gmtime())}.{int(time.time() * 10) % 10} >>> {event}")
        self._read = len(self.lines)

    def delete(self, *indexes: int) -> None:
        """Delete pods, as an eviction does: they get SIGTERM."""
        pods = self.pods()
        self.note(f"delete pods {indexes}")
        self.kubectl("delete", "pod", "--wait=false", *(pods[index]["metadata"]["name"] for index in indexes))

    def kill(self, *indexes: int) -> None:
        """Kill all processes of these pods in one instant, without a warning."""
        pods = self.pods()
        ids = [pods[index]["status"]["containerStatuses"][0]["containerID"].split("/")[-1] for index in indexes]
        tasks = dict(line.split()[:2] for line in self.lab.run("ctr", "-n", "k8s.io", "task", "list").splitlines())
        self.note(f"kill pods {indexes}")
        self.lab.run("sh", "-c", 'kill -KILL "$@"', "sh", *(tasks[one] for one in ids))

    def cut_off(self, index: int) -> None:
        """Take a pod off the network, so that its connections neither work nor close."""
        peer = int(self.run_in(index, "cat", "/sys/class/net/eth0/iflink"))
        (link,) = [one for one in json.loads(self.lab.run("ip", "-json", "link")) if one["ifindex"] == peer]
        self.note(f"cut off pod {index}")
        self.lab.run("ip", "link", "set", link["ifname"], "nomaster")

    def patch(self, **spec: object) -> None:
        self.note(f"patch {spec}")
        self.kubectl("patch", "job", self.name, "-p", json.dumps({"spec": spec}))

    def run_in(self, index: int, *command: str, stdin: str = "") -> str:
        return self.kubectl("exec", "-i", self.pods()[index]["metadata"]["name"], "--", *command, stdin=stdin)

    def finish(self) -> str:
        """Let the remaining steps take no time, and return the result of a Job that is complete."""
        self.note("hurry")
        for pod in self.pods().values():
            self.kubectl("exec", pod["metadata"]["name"], "--", "sh", "-c", ": > /tmp/hurry")
        result = self.says(r": result (\w+)")[1]
        assert self.outcome()[0] == "Complete"
        return result

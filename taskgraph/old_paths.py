"""Find our modules under the paths that they had in earlier releases.

A pickle names the module of each class in it. What a user has pickled, such as a topology or a task, has to load
although the class lies elsewhere now. Nothing in the package imports these paths.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

_FOLDERS = {
    "backends": "system",
    "backends.kubernetes": "launch.kubernetes",
    "console": "watch.console",
    "loop": "",
    "loop.adapters": "adapters.libraries",
    "loop.adapters.torch": "adapters.libraries.torch",
    "loop.cpython": "state.cpython",
    "loop.resume": "resume",
    "loop.run": "run_loop",
    "loop.run.adapters": "run_loop.adapters",
    "loop.run.comm": "run_loop.comm",
    "loop.run.process": "run_loop.process",
    "loop.run.process.libraries": "run_loop.process.libraries",
    "loop.run.sandbox": "run_loop.sandbox",
    "loop.state": "state",
    "loop.steps": "steps_loop",
    "loop.steps.outputs": "outputs",
    "program": "tasks",
    "runtime": "rank",
    "runtime.checkpoints": "checkpoints",
    "runtime.host": "engine.host",
    "runtime.keeper": "engine.keeper",
    "runtime.pod": "launch.pod",
    "runtime.probes": "rank.probes",
    "runtime.rank": "rank",
    "runtime.sidecar": "engine.sidecar",
    "runtime.start": "rank.start",
    "runtime.state": "snapshots",
    "runtime.supervisor": "launch.supervisor",
    "runtime.watch": "watch",
    "runtime.worker": "engine.worker",
}
"""For each old package, where its modules are. Empty: it has only packages."""

_FILES = {
    "backends.batch_hosts": "launch.batch_hosts",
    "backends.checkpoint_blocks": "checkpoints.blocks",
    "backends.checkpoint_file": "checkpoints.file",
    "backends.checkpoint_place": "checkpoints.place",
    "backends.checkpoint_sharing": "checkpoints.sharing",
    "backends.checkpoint_store": "checkpoints.store",
    "backends.checkpoint_values": "checkpoints.values",
    "backends.commit_record": "snapshots.commit_record",
    "backends.coordinator": "etcd.coordinator",
    "backends.daemon_wrapper": "launch.daemon_wrapper",
    "backends.etcd": "etcd.client",
    "backends.etcd_access": "etcd.access",
    "backends.etcd_bridge": "etcd.bridge",
    "backends.etcd_channel": "etcd.channel",
    "backends.etcd_server": "etcd.server",
    "backends.etcd_watch": "etcd.watch",
    "backends.hostfile": "launch.hostfile",
    "backends.hosts": "launch.hosts",
    "backends.mpirun": "launch.mpirun",
    "backends.pages": "snapshots.pages",
    "backends.preload": "launch.preload",
    "backends.record_place": "watch.record_place",
    "backends.slot_delta": "snapshots.slot_delta",
    "backends.slot_file": "snapshots.slot_file",
    "backends.slot_pool": "snapshots.slot_pool",
    "backends.slot_space": "snapshots.slot_space",
    "backends.slots": "snapshots.slots",
    "backends.snapshot_writer": "snapshots.snapshot_writer",
    "backends.tls": "etcd.tls",
    "backends.torchrun": "launch.torchrun",
    "base_job": "rank.base_job",
    "job": "graph.job",
    "program.garbage": "garbage",
    "program.graph": "protocol.graph",
    "program.inputs": "checkpoints.inputs",
    "program.topology": "graph.topology",
    "runtime.checkpoints.values": "checkpoints.reading",
    "runtime.host.directory": "system.host_directory",
    "runtime.host.supervised": "system.supervised",
    "runtime.host.user_directory": "system.user_directory",
    "runtime.rank.timeline": "watch.timeline",
    "runtime.start.site": "engine.site",
    "runtime.state.host_snapshots": "engine.host_snapshots",
    "runtime.state.task_files": "checkpoints.task_files",
}
"""The modules that lie elsewhere than the rest of their package."""

_PACKAGE = "taskgraph."


class _OldPaths:
    """A finder and a loader. It comes last in `sys.meta_path`, so it is asked only for modules that do not exist."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if not name.startswith(_PACKAGE):
            return None
        # An old package stays empty. With the files of the new one, Python would run each of them a second time.
        is_package = name.removeprefix(_PACKAGE) in _FOLDERS
        if not is_package and _new_path(name) is None:
            return None
        return ModuleSpec(name, self, is_package=is_package)  # type: ignore[arg-type]  # `importlib.abc` is slow to import

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        if not hasattr(module, "__path__") and (new := _new_path(module.__name__)) is not None:
            sys.modules[module.__name__] = importlib.import_module(new)  # an import returns what it finds there


def _new_path(name: str) -> str | None:
    old = name.removeprefix(_PACKAGE)
    if old in _FILES:
        return _PACKAGE + _FILES[old]
    package, _, module = old.rpartition(".")
    if not _FOLDERS.get(package):
        return None
    new = f"{_PACKAGE}{_FOLDERS[package]}.{module}"
    return new if importlib.util.find_spec(new) is not None else None


def install() -> None:
    """Let the old paths be imported."""
    sys.meta_path.append(_OldPaths())

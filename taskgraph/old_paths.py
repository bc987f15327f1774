"""Map the paths that our modules had in earlier releases to today's, for what users have stored.

A pickle names the module of each class in it, and a digest may contain such a name. The old paths cannot be imported.
"""

from __future__ import annotations

from functools import reduce


def _each(old: str, new: str, names: str) -> dict[str, str]:
    return {f"{old}.{name}".lstrip("."): f"{new}.{name}" for name in names.split()}


# Each table leads from the paths of one release to those of the next. The longest prefix of a path counts.
_AFTER_FA7803D = {
    "loop": "loops",
    "backends": "system",
    "backends.checkpoint_blocks": "checkpoints.blocks",
    "backends.checkpoint_file": "checkpoints.file",
    "backends.checkpoint_place": "checkpoints.place",
    "backends.checkpoint_sharing": "checkpoints.sharing",
    "backends.checkpoint_store": "checkpoints.store",
    "backends.checkpoint_values": "checkpoints.values",
    "backends.etcd": "etcd.client",
    "backends.etcd_access": "etcd.access",
    "backends.etcd_bridge": "etcd.bridge",
    "backends.etcd_channel": "etcd.channel",
    "backends.etcd_server": "etcd.server",
    "backends.etcd_watch": "etcd.watch",
    "backends.record_place": "watch.record_place",
    "base_job": "rank.base_job",
    "console": "watch.console",
    "job": "graph.job",
    "loop.adapters": "adapters.libraries",
    "loop.cpython": "state.cpython",
    "loop.resume": "resume",
    "loop.run": "run_loop",
    "loop.state": "state",
    "loop.steps": "steps_loop",
    "loop.steps.outputs": "outputs",
    "program": "tasks",
    "program.garbage": "garbage",
    "program.graph": "protocol.graph",
    "program.inputs": "checkpoints.inputs",
    "program.topology": "graph.topology",
    "runtime": "rank",
    "runtime.checkpoints": "checkpoints",
    "runtime.checkpoints.values": "checkpoints.reading",
    "runtime.host.directory": "system.host_directory",
    "runtime.rank": "rank",
    "runtime.rank.timeline": "watch.timeline",
    "runtime.start.site": "engine.site",
    "runtime.state": "snapshots",
    "runtime.state.host_snapshots": "engine.host_snapshots",
    "runtime.state.task_files": "checkpoints.task_files",
    "runtime.watch": "watch",
    **_each("backends", "launch", "batch_hosts daemon_wrapper hostfile hosts kubernetes mpirun preload torchrun"),
    **_each("backends", "snapshots", "commit_record pages slot_delta slot_file"),
    **_each("backends", "snapshots", "slot_pool slot_space slots snapshot_writer"),
    **_each("backends", "etcd", "coordinator tls"),
    **_each("runtime", "engine", "host keeper sidecar worker"),
    **_each("runtime.host", "system", "supervised user_directory"),
    **_each("runtime", "launch", "pod supervisor"),
}
_AFTER_D683C4F = {
    "protocol.check_budget": "testing.check_budget",
    "protocol.quiescence": "loops.run.quiescence",
    "rank.base_job": "core.base_job",
    "rank.start.late": "loops.steps.late_ranks",
    "resume.surroundings": "core.system.surroundings",
    "run_loop": "loops.run",
    "snapshots.set_aside": "training.set_aside",
    "steps_loop": "loops.steps",
    **_each("", "core", "checkpoints engine etcd program_needs protocol"),
    **_each("", "core", "rank record snapshots system tasks watch"),
    **_each("", "cli", "doctor report"),
    **_each("graph", "graph.audit", "attribute_watch disk_arrays task_digests"),
    **_each("", "loops", "outputs resume"),
    **_each("outputs", "state", "emptied_files outlook"),
    **_each("protocol", "launch", "broken_hosts pods"),
    **_each("protocol", "loops.steps", "loop_stride steps_actions steps_member"),
    **_each("resume", "state", "clocks last_item position"),
    **_each("snapshots", "core", "definition replicas"),
    **_each("state", "core.system", "after_import origin"),
    **_each("state", "loops.variables", "by_name covered enclosed large_state"),
    **_each("state", "loops.variables", "loop_frame sizes unseen within_libraries zeros"),
}
_AFTER_934E075 = {
    **_each("_native", "_native.channels", "channel delayed graph_runner"),
    **_each("_native", "_native.collectives", "collective combining exchange long_values packing tree_collective"),
    **_each("_native", "_native.messaging", "comm mailbox steps"),
    **_each("_native", "_native.tasks", "logged repeats seeding"),
}
"""A program's objects can refer only to these compiled modules."""
_AFTER_92A4A80 = {
    **_each("state", "state.registry", "kind adapter entry_points attributes patches gaps"),
    **_each("state", "state.registry", "remedies layouts directories makers holdings own_device"),
    **_each("state", "state.source", "recipes whole_uses step_counts writes globals"),
    **_each("state", "state.objects", "added_attributes comparison constants dict_views draws files"),
    **_each("state", "state.objects", "generators iterators locks pointers random_state seeds"),
    **_each("state", "state.objects", "views mapped packed devices reopened kinds"),
    **_each("state", "state.objects", "records whole internals settings shared"),
    **_each("state", "state.outputs", "emptied_files outlook file_events"),
    **_each("state", "state.finding", "walk digest entries listing outside cached_results"),
    **_each("state", "state.comparing", "excerpts contents clocks last_item"),
    **_each("state", "state.saving", "pickling table snapshot remade edits sources"),
    **_each("state", "state.saving", "position register for_adapters"),
    **_each("state", "state.probes", "budget trial_copies dry_run readings opaque beside"),
    **_each("state", "state.watching", "roles watch"),
    **_each("state", "state.inputs", "read_values evidence"),
}
_BACK_TO_92A4A80 = {new: old for old, new in _AFTER_92A4A80.items()}
_BACK_TO_934E075 = {new: old for old, new in _AFTER_934E075.items()}
_BACK_TO_D683C4F = {new: old for old, new in _AFTER_D683C4F.items()}
_PACKAGE = "taskgraph."


def _moved(name: str, table: dict[str, str]) -> str:
    path = prefix = name.removeprefix(_PACKAGE)
    while prefix and prefix not in table:
        prefix = prefix.rpartition(".")[0]
    return _PACKAGE + table[prefix] + path.removeprefix(prefix) if prefix else name


def name_in_digests(name: str) -> str:
    """Return the path that one of our modules has in stored digests, which no alias could mend. Other text stays."""
    tables = _BACK_TO_92A4A80, _BACK_TO_934E075, _BACK_TO_D683C4F
    return reduce(_moved, tables, name) if name.startswith(_PACKAGE) else name


def bases_in_digests(cls: type) -> list[str]:
    """Return the names of a class and its bases as stored digests have them, where `Trainer` derives from `Job`."""
    names = [base.__name__ for base in cls.__mro__]
    if "Job" not in names and any(base.__module__ == "taskgraph.training.trainer" for base in cls.__mro__):
        names.insert(names.index("GraphJob"), "Job")
    return names


def current_name(name: str) -> str:
    """Return the path of the module that an earlier release had at another one."""
    return reduce(_moved, (_AFTER_FA7803D, _AFTER_D683C4F, _AFTER_934E075, _AFTER_92A4A80), name)

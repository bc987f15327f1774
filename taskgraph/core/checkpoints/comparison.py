"""Compare a job that is about to start with the manifest of a stored one."""

from __future__ import annotations

import shlex
import zlib
from collections.abc import Container, Mapping
from dataclasses import replace

from taskgraph.config import Config, Inputs
from taskgraph.core.checkpoints.beginning import without_files
from taskgraph.core.checkpoints.inputs import ARGUMENTS, command_line, differences, is_only_longer
from taskgraph.core.protocol.checkpoints import Manifest, inputs_of
from taskgraph.core.protocol.job_facts import JobFacts, change_of, grows_with_epochs
from taskgraph.core.protocol.paths import differing
from taskgraph.core.protocol.stored_jobs import StoredJob


def compare_options(manifest: Manifest, config: Config, *, is_finished: bool) -> StoredJob:
    """Compare what the checkpoints of every release and every kind of program have."""
    return StoredJob(
        manifest=manifest,
        is_finished=is_finished,
        misfit=_misfit(manifest, config),
        inputs=tuple(differences(manifest.inputs, inputs_of(config))) if manifest.inputs else (),  # format 1 has none
        command_line=_other_command_line(manifest, config),
    )


def compare_facts(job: StoredJob, config: Config, now: JobFacts, ignored: Container[str] = ()) -> StoredJob:
    """Add the comparison of the facts, without some values. A job that has stored none differs in none."""
    if (then := job.manifest.facts) is None:
        return replace(job, changes=("an earlier version of taskgraph has written it",))
    pairs = {name: (old, now.values[name]) for name, old in then.values.items() if name in now.values}
    changed = {name: (old, new) for name, (old, new) in pairs.items() if old.exact != new.exact and name not in ignored}
    lasting = {name: (old, new) for name, (old, new) in changed.items() if new.differs_from(old)}
    values, numbers = [], []
    for name, (old, new) in () if declares_inputs(config.inputs) else lasting.items():
        if new.is_parameter and not grows_with_epochs(old, new, job.manifest.epochs, config.epochs):
            values.append(change_of(name, old, new))
            numbers += values[-1:] if None not in (old.number, new.number) else []

    others = [*differing(then.command, now.command), *differing(then.surroundings, now.surroundings, only_common=True)]
    changes = [
        change_of(name, *pair) for name, pair in (lasting if declares_inputs(config.inputs) else changed).items()
    ]
    return replace(
        job,
        position=then.position,
        values=tuple(values),
        numbers=tuple(numbers),
        changes=(*changes, *(f"{name} differs" for name in others)),
        has_other_command=then.command != now.command,
        has_other_data=bool(changed),
        is_interrupted=bool(then.series) and then.series == now.series,
    )


def parameters_of(num_tasks: int, inputs: Inputs, facts: JobFacts, began: Mapping[str, int]) -> dict[str, int]:
    """Return a checksum of each parameter of a job, given how its task 0 began. The store's history has these."""
    texts = {"num_tasks": str(num_tasks), **dict(inputs)}
    if not declares_inputs(inputs):
        texts |= {f"value {name}": value.stable for name, value in facts.values.items() if value.is_parameter}
    checksums = {name: zlib.crc32(text.encode(errors="replace")) for name, text in texts.items()}
    return checksums | {f"self.{name}": digest for name, digest in without_files(began).items()}


def declares_inputs(inputs: Inputs) -> bool:
    """Return whether the user has given ``inputs=``."""
    return ARGUMENTS not in inputs and any(path != "seed" for path, _ in inputs)


def has_usable_tasks(manifest: Manifest, config: Config) -> bool:
    """Return whether the tasks of a job can be restored from as many as a checkpoint has."""
    when = config.needs.takes_other_task_count
    if when == "always" or (when == "if changed" and config.resume == "changed"):
        return True
    return manifest.num_tasks == config.num_tasks or bool(config.other_ranks and not config.needs.recovers_in_place)


def _misfit(manifest: Manifest, config: Config) -> str:
    if not has_usable_tasks(manifest, config):
        remedy = " (resume='changed' accepts that)" if config.needs.takes_other_task_count != "never" else ""
        return f"num_tasks is {config.num_tasks} and was {manifest.num_tasks}{remedy}"
    if config.epochs is not None and manifest.name.boundary > config.epochs:
        return f"epochs is {config.epochs}, but the job has already finished {manifest.name.boundary}"
    return ""


def _other_command_line(manifest: Manifest, config: Config) -> str:
    before, now = manifest.arguments, command_line(config)
    if before is None or now is None or before == now:
        return ""
    if manifest.epochs and config.epochs and is_only_longer(before, now, manifest.epochs, config.epochs):
        return ""
    return f"the command line is {shlex.join(now)!r} and was {shlex.join(before)!r}"

"""Compare a job that is about to start with the manifest of a stored one."""

from __future__ import annotations

import shlex
import zlib
from collections.abc import Container, Mapping
from dataclasses import replace

from taskgraph.config import Config, Inputs
from taskgraph.core.checkpoints.beginning import identity
from taskgraph.core.checkpoints.inputs import ARGUMENTS, command_line, differences, is_only_longer
from taskgraph.core.checkpoints.job_files import JobFiles, is_cleared, losses
from taskgraph.core.protocol.checkpoints import Manifest, inputs_of
from taskgraph.core.protocol.job_facts import MIXED, NOISY, ORDER, JobFacts, change_of, grows_with_epochs
from taskgraph.core.protocol.paths import differing
from taskgraph.core.protocol.stored_jobs import StoredJob
from taskgraph.core.system.invocation import with_scratch

_OLDER = "an earlier version of taskgraph has written it"


def compare_options(manifest: Manifest, config: Config, *, is_finished: bool) -> StoredJob:
    """Compare what the checkpoints of every release and every kind of program have."""
    inputs = differences(manifest.inputs, inputs_of(config)) if manifest.inputs else []  # format 1 has none
    version = manifest.facts and manifest.facts.code_version
    if version and config.code_version and version != config.code_version:
        inputs.append(f"code_version is {config.code_version!r} and was {version!r}")
    is_vouched = bool(config.code_version and (version or config.resume == "changed"))
    return StoredJob(
        manifest=manifest,
        is_finished=is_finished,
        misfit=_misfit(manifest, config),
        is_vouched=is_vouched,
        inputs=tuple(inputs),
        command_line="" if is_vouched else _other_command_line(manifest, config),
    )


def compare_facts(job: StoredJob, config: Config, now: JobFacts, ignored: Container[str] = ()) -> StoredJob:
    """Add the comparison of the facts, without some values. A job that has stored none differs in none."""
    if (then := job.manifest.facts) is None:
        return replace(job, changes=(_OLDER,))
    pairs = {name: (old, now.values[name]) for name, old in then.values.items() if name in now.values}
    changed = {name: (old, new) for name, (old, new) in pairs.items() if old.exact != new.exact and name not in ignored}
    is_interrupted = is_of_series(job.manifest, now)
    if is_interrupted or declares_inputs(config.inputs):
        changed = {
            name: (old, new) for name, (old, new) in changed.items() if new.differs_from(old) or NOISY not in new.stable
        }
    reordered = [name for name in changed if name.endswith(ORDER) and name not in now.unread]
    changed = {name: pair for name, pair in changed.items() if not name.endswith(ORDER)}
    lasting = {name: (old, new) for name, (old, new) in changed.items() if new.differs_from(old)}
    edited = {
        name: pair
        for name, pair in lasting.items()
        if name not in now.unread and not grows_with_epochs(*pair, job.manifest.epochs, config.epochs)
    }
    plain = {change_of(name, old, new): (old, new) for name, (old, new) in edited.items() if new.is_parameter}
    # A number among the arguments of a loop is one of its inputs, unless it only counts the steps.
    has_other_objects = any(
        not (new.is_parameter or (config.needs.saves_process and new.number is not None)) for _, new in edited.values()
    )
    parameters = {} if declares_inputs(config.inputs) else plain
    values = {
        name: change_of(name, *pair) for name, pair in (lasting if declares_inputs(config.inputs) else changed).items()
    }

    names = [*differing(then.command, now.command), *differing(then.surroundings, now.surroundings, only_common=True)]
    changes = [text for name, text in values.items() if name not in now.unread]
    changes += [f"{name} differs" for name in names if name.startswith("the option ")]
    surroundings = [text for name, text in values.items() if name in now.unread]
    surroundings += [f"{name} differs" for name in names if not name.startswith("the option ")]
    return replace(
        job,
        position=then.position,
        values=tuple(parameters),
        numbers=tuple(text for text, (old, new) in plain.items() if None not in (old.number, new.number)),
        edits=tuple(plain),
        has_other_objects=has_other_objects and job.manifest.epochs == config.epochs,
        changes=tuple(changes),
        surroundings=tuple(surroundings if then.directory else [_OLDER, *surroundings]),
        has_other_command=then.command != now.command,
        has_other_data=bool(reordered) or any(name not in now.unread for name in changed),
        unsure=tuple(f"{name.removesuffix(ORDER)} has another order" for name in reordered),
        is_interrupted=is_interrupted,
    )


def is_of_series(manifest: Manifest, now: JobFacts | None) -> bool:
    """Return whether an interrupted run of the current command has written a checkpoint."""
    return bool(now and now.series and manifest.facts and manifest.facts.series == now.series)


def compare_files(job: StoredJob, config: Config, now: JobFacts, files: JobFiles) -> StoredJob:
    """Add the comparison of the files, the code and the notes."""
    then, note = job.manifest.facts or JobFacts(), files.during
    lost = files.lost_outputs() if job.is_finished else files.removed_outputs()
    job = replace(job, is_mixed=MIXED in note.incomparable, is_cleared=any(map(is_cleared, lost)))
    if not job.is_finished:
        inputs = files.changed_inputs(with_transient=False)
        is_pool = not (config.needs.saves_process or config.needs.returns_from_exit)
        if is_pool and not declares_inputs(config.inputs):  # the others see these files in their values
            inputs += files.changed_driver_files()
        return replace(job, files=tuple(inputs), outputs=tuple(losses(lost)))

    # A function that is not reached now may be in a module that the tasks have yet to import.
    code = [
        f"the code of {name} has changed"
        for name, old in then.code.items()
        if (now.code[name].digest != old.digest if name in now.code else files.is_edited(old.source))
    ]
    # Likewise, one that is reached only now may be in a module that they had imported late, which is among their files.
    known = {old.digest for old in then.code.values()}
    code += [
        f"the tasks now use {name}"
        for name, new in now.code.items()
        if then.code and not (name in then.code or new.digest in known or with_scratch(new.source) in note.files)
    ]
    changes = code + ["its end was not recorded"] * (note.status is None)
    unknown = [f"{name} cannot be compared" for name in note.incomparable if name != MIXED]
    surroundings, driver_files = files.changed_software(), files.changed_driver_files()
    unreadable = [f"{name} cannot be compared" for name in note.unreadable]
    if declares_inputs(config.inputs):  # the user vouches for them, so they are only named, beside another change
        surroundings += unreadable if surroundings or driver_files or job.surroundings else ()
        unreadable = []
    (surroundings if declares_inputs(config.inputs) else changes).extend(unknown)
    return replace(
        job,
        files=tuple(files.changed_inputs()),
        driver_files=tuple(driver_files),
        outputs=tuple(dict.fromkeys([*losses(lost), *(() if config.resume == "changed" else note.missing)])),
        unsure=(*job.unsure, *unreadable),
        code=tuple(code),
        changes=(*job.changes, *changes),
        surroundings=(*job.surroundings, *surroundings),
        effects=note.effects,
        status=note.status or 0,
    )


def parameters_of(num_tasks: int, inputs: Inputs, facts: JobFacts, began: Mapping[str, int]) -> dict[str, int]:
    """Return a checksum of each parameter of a job, given how its task 0 began. The store's history has these."""
    texts = {"num_tasks": str(num_tasks), **dict(inputs)}
    if not declares_inputs(inputs):
        texts |= {f"value {name}": value.stable for name, value in facts.values.items() if value.is_parameter}
    checksums = {name: zlib.crc32(text.encode(errors="replace")) for name, text in texts.items()}
    return checksums | {f"self.{name}": digest for name, digest in identity(began).items()}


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

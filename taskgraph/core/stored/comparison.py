"""Compare a job that is about to start with a stored one, and give each difference its source and its certainty.

The comparison has three stages of growing cost. The first two read only the manifest, and are made for each stored job
of the name. The files are compared only for the job that has been chosen.
"""

from __future__ import annotations

import zlib
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import replace

from taskgraph.config import Config, Inputs
from taskgraph.core.checkpoints.beginning import identity
from taskgraph.core.checkpoints.inputs import changed_entries, command_line, declares_inputs, is_only_longer
from taskgraph.core.protocol.checkpoints import Manifest, inputs_of
from taskgraph.core.protocol.job_facts import MIXED, NOISY, OPTION, ORDER, JobFacts, ReadValue, grows_with_epochs
from taskgraph.core.protocol.paths import differing
from taskgraph.core.stored.differences import Certainty, JobDifference, JobPart, Phrase, replaced
from taskgraph.core.stored.job_files import JobFiles, is_cleared, losses
from taskgraph.core.stored.stored_job import StoredJob
from taskgraph.core.system.invocation import with_scratch
from taskgraph.texts import recorded, recorded_words, shown_change_of_words


def compare_options(manifest: Manifest, config: Config, *, is_finished: bool) -> StoredJob:
    """Compare what the checkpoints of every release and every kind of program have."""
    found = [*_misfits(manifest, config)]
    if manifest.inputs:  # format 1 has none
        found += other_inputs(manifest.inputs, inputs_of(config))
    old, new = manifest.facts and manifest.facts.code_version, config.code_version
    if old and new and old != new:
        found.append(replaced(JobPart.INPUTS, "code_version", repr(old), repr(new)))
    found += _other_arguments(manifest, config)
    return StoredJob(config=config, manifest=manifest, is_finished=is_finished, differences=tuple(found))


def other_inputs(before: Inputs, now: Inputs) -> list[JobDifference]:
    """Compare the described inputs of two jobs."""
    return [replaced(JobPart.INPUTS, *entry) for entry in changed_entries(before, now)]


def has_usable_tasks(manifest: Manifest, config: Config) -> bool:
    """Return whether the tasks of a job can be restored from as many as a checkpoint has."""
    takes_any_count = {
        "never": False,
        "if changed": config.resume == "changed",
        "if other_ranks": bool(config.other_ranks),
        "always": True,
    }
    return manifest.num_tasks == config.num_tasks or takes_any_count[config.needs.takes_other_task_count]


def _misfits(manifest: Manifest, config: Config) -> Iterator[JobDifference]:
    if not has_usable_tasks(manifest, config):
        phrase = Phrase.ADJUSTABLE if config.needs.takes_other_task_count == "if changed" else Phrase.REPLACED
        yield JobDifference(JobPart.SIZE, "num_tasks", phrase, old=str(manifest.num_tasks), new=str(config.num_tasks))
    elif config.epochs is not None and (done := manifest.name.boundary) > config.epochs:
        yield JobDifference(JobPart.SIZE, "epochs", Phrase.EXCEEDED, old=str(done), new=str(config.epochs))


def _other_arguments(manifest: Manifest, config: Config) -> list[JobDifference]:
    before, now = manifest.arguments, command_line(config)
    if before is None or now is None or (before := tuple(recorded_words(before))) == now:
        return []
    if manifest.epochs and config.epochs and is_only_longer(before, now, manifest.epochs, config.epochs):
        return []
    return [replaced(JobPart.ARGUMENTS, "the command line", *shown_change_of_words(before, now))]


def compare_facts(job: StoredJob, now: JobFacts, ignored: Container[str] = ()) -> StoredJob:
    """Add the comparison of the facts, except for the values whose names are `ignored`."""
    older = JobDifference(JobPart.RECORDS, "it", Phrase.OLDER, Certainty.UNKNOWN)
    if (then := job.manifest.facts) is None:
        return job.with_more([older])
    job = replace(job, position=then.position, is_interrupted=is_of_series(job.manifest, now))
    found = [] if then.directory else [older._replace(source=JobPart.SURROUNDINGS)]
    for name, old in then.values.items():
        if name not in ignored and (new := now.values.get(name, old)).exact != old.exact:
            found += _other_value(job, name, old, new, is_read=name not in now.unread)
    found += [JobDifference(JobPart.COMMAND, name, Phrase.DIFFERS) for name in differing(then.command, now.command)]
    for name in differing(then.surroundings, now.surroundings, only_common=True):
        source = JobPart.OPTIONS if name.startswith(OPTION) else JobPart.SURROUNDINGS
        found.append(JobDifference(source, name, Phrase.DIFFERS))
    return job.with_more(found)


def _other_value(job: StoredJob, name: str, old: ReadValue, new: ReadValue, *, is_read: bool) -> list[JobDifference]:
    """Classify a value of the driver that is not exactly what it was. Return nothing if that does not matter."""
    config, is_stamp = job.config, not new.differs_from(old)
    is_declared = declares_inputs(config.inputs)
    # What looks like noise may be data, so it is ignored only if something else says that this is the same job.
    if is_stamp and NOISY in new.stable and (job.is_interrupted or is_declared):
        return []
    if name.endswith(ORDER):  # iterating over a set may have caused it
        order = JobDifference(JobPart.OBJECTS, name.removesuffix(ORDER), Phrase.OTHER_ORDER, Certainty.DERIVED)
        return [order] if is_read else []

    are_numbers = old.number is not None and new.number is not None
    if not is_read:
        source = JobPart.SURROUNDINGS
    elif new.is_parameter:
        source = JobPart.NUMBERS if are_numbers else JobPart.VALUES
    else:
        source = JobPart.OBJECTS
    # An object may contain the number of epochs, and a number among the arguments of a loop may count its steps.
    may_count = job.manifest.epochs != config.epochs or (config.needs.saves_process and new.number is not None)
    if is_stamp:
        certainty = Certainty.STAMP
    elif grows_with_epochs(old, new, job.manifest.epochs, config.epochs) or (source is JobPart.OBJECTS and may_count):
        certainty = Certainty.LENGTH
    else:
        certainty = Certainty.CERTAIN
    phrase = Phrase.REPLACED if are_numbers else Phrase.OTHER_VALUE
    is_irrelevant = is_stamp and is_declared and not is_read
    return [] if is_irrelevant else [JobDifference(source, name, phrase, certainty, old.exact, new.exact)]


def other_tasks(names: Iterable[str], lengths: Iterable[str] = ()) -> Iterator[JobDifference]:
    """Yield the differences for the `TaskDifferences` of two jobs."""
    for certainty, subjects in ((Certainty.CERTAIN, names), (Certainty.LENGTH, lengths)):
        yield from (JobDifference(JobPart.TASKS, one, Phrase.OTHER_VALUE, certainty) for one in subjects)


def is_of_series(manifest: Manifest, now: JobFacts | None) -> bool:
    """Return whether an interrupted run of the current command has written a checkpoint."""
    return bool(now and now.series and manifest.facts and manifest.facts.series == now.series)


def compare_files(job: StoredJob, now: JobFacts, files: JobFiles) -> StoredJob:
    """Add the comparison of the files. For a finished job, add that of the code, and what its notes say."""
    config, note, is_declared = job.config, files.during, declares_inputs(job.config.inputs)
    lost = files.lost(is_finished=job.is_finished)
    job = replace(job, is_mixed=MIXED in note.incomparable, is_cleared=any(map(is_cleared, lost)))
    job = job.with_more([*files.changed_inputs(with_transient=job.is_finished), *losses(lost)])
    if not job.is_finished:
        # Other programs see the driver's files in the values of their tasks, but a pool stores no values.
        if config.needs.results_from == "records" and not is_declared:
            return job.with_more(one._replace(source=JobPart.TASK_FILES) for one in files.changed_driver_files())
        return job

    found = [*_other_code(job.manifest.facts or JobFacts(), now, files)]
    if note.status is None:
        found.append(JobDifference(JobPart.RECORDS, "its end", Phrase.NOT_RECORDED, Certainty.UNKNOWN))
    if config.resume != "changed":  # which accepts the outputs that earlier runs have gone on without
        found += [JobDifference(JobPart.OUTPUTS, phrase, Phrase.VERBATIM) for phrase in note.missing]
    found += [JobDifference(JobPart.EFFECTS, name, Phrase.CHANGED) for name in note.effects]
    job = job.with_more([*found, *files.changed_driver_files(), *files.changed_software()])

    # With inputs=, the user vouches for the data that no digest covers, so it counts as no more than the surroundings.
    source = JobPart.SURROUNDINGS if is_declared else JobPart.OBJECTS
    unreadable = note.unreadable if job.outside or not is_declared else ()
    unknown = [name for name in note.incomparable if name != MIXED]
    found = [JobDifference(source, name, Phrase.INCOMPARABLE, Certainty.DERIVED) for name in unreadable]
    found += [JobDifference(source, name, Phrase.INCOMPARABLE, Certainty.UNKNOWN) for name in unknown]
    return replace(job.with_more(found), status=note.status or 0)


def _other_code(then: JobFacts, now: JobFacts, files: JobFiles) -> Iterator[JobDifference]:
    # A function that is not reached now may be in a module that the tasks have yet to import.
    for name, old in then.code.items():
        if now.code[name].digest != old.digest if name in now.code else files.is_edited(old.source):
            yield JobDifference(JobPart.CODE, name, Phrase.EDITED)
    # Likewise, one that is reached only now may be in a module that they had imported late, which is among their files.
    known, late = {old.digest for old in then.code.values()}, files.during.files
    for name, new in now.code.items():
        if then.code and not (name in then.code or new.digest in known or with_scratch(new.source) in late):
            yield JobDifference(JobPart.CODE, name, Phrase.NOW_USED)


def parameters_of(num_tasks: int, inputs: Inputs, facts: JobFacts, began: Mapping[str, int]) -> dict[str, int]:
    """Return a checksum of each parameter of a job, given how its task 0 began. The store's history has these."""
    texts = {"num_tasks": str(num_tasks), **{path: recorded(text) for path, text in inputs}}
    if not declares_inputs(inputs):
        texts |= {f"value {name}": value.stable for name, value in facts.values.items() if value.is_parameter}
    checksums = {name: zlib.crc32(text.encode(errors="replace")) for name, text in texts.items()}
    return checksums | {f"self.{name}": digest for name, digest in identity(began).items()}

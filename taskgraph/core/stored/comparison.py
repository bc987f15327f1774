"""Compare a job that is about to start with a stored one, and give each difference its source and its certainty.

The comparison has three stages of growing cost. The first two read only the manifest, and are made for each stored job
of the name. The files are compared only for the jobs that are still in question then.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from dataclasses import replace

from taskgraph.config import Config, Inputs
from taskgraph.core.checkpoints.beginning import TaskDifferences
from taskgraph.core.checkpoints.inputs import ARGUMENTS, changed_entries, command_line, declares_inputs
from taskgraph.core.protocol.checkpoints import Manifest, inputs_of
from taskgraph.core.protocol.job_facts import (
    COMMAND_LINE,
    FOREIGN,
    LIBRARY,
    MIXED,
    NOISY,
    OPTION,
    ORDER,
    SEEDS,
    JobFacts,
)
from taskgraph.core.protocol.paths import differing
from taskgraph.core.stored.differences import Certainty, JobDifference, JobPart, Phrase, replaced
from taskgraph.core.stored.job_files import JobFiles, is_cleared, losses
from taskgraph.core.stored.stored_job import StoredJob
from taskgraph.core.system.invocation import with_scratch
from taskgraph.texts import recorded_words, shown_change_of_words

_OPTIONS = {f"{OPTION}random_streams": JobPart.INPUTS}
"""The other options matter only for the results of a finished job."""


def compare_options(manifest: Manifest, config: Config, *, is_finished: bool) -> StoredJob:
    """Compare what the checkpoints of every release and every kind of program have."""
    found = [*_misfits(manifest, config)]
    before, now = manifest.inputs, inputs_of(config)
    if manifest.facts.version and ARGUMENTS in before and ARGUMENTS in now:
        before, now = (tuple(one for one in inputs if one[0] == "seed") for inputs in (before, now))  # see the values
    if manifest.inputs:  # format 1 has none
        found += other_inputs(before, now)
    old, new = manifest.facts.code_version, config.code_version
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
        yield replaced(JobPart.SIZE, "num_tasks", str(manifest.num_tasks), str(config.num_tasks))
    elif config.epochs is not None and (done := manifest.name.boundary) > config.epochs:
        yield JobDifference(JobPart.SIZE, "epochs", Phrase.EXCEEDED, old=str(done), new=str(config.epochs))


def _other_arguments(manifest: Manifest, config: Config) -> list[JobDifference]:
    before, now = manifest.arguments, command_line(config)
    if before is None or now is None or (before := tuple(recorded_words(before))) == now:
        return []
    return [replaced(JobPart.COMMAND, COMMAND_LINE, *shown_change_of_words(before, now))]


def compare_facts(job: StoredJob, now: JobFacts, ignored: Container[str] = ()) -> StoredJob:
    """Add the comparison of the facts, except for the values whose names are `ignored`."""
    older = JobDifference(JobPart.RECORDS, "it", Phrase.OLDER, Certainty.UNKNOWN)
    if not (then := job.facts).are_recorded:
        return job.with_more([older])
    job = replace(job, position=then.position, is_interrupted=is_of_series(job.manifest, now))
    found = [] if then.directory else [older._replace(source=JobPart.SURROUNDINGS)]
    # The values of a loop are those of its first rank, and depend on the number of ranks.
    if job.manifest.num_tasks == job.config.num_tasks or not job.config.needs.calls_engine:
        names = (name for name, old in then.values.items() if now.values.get(name, old).exact != old.exact)
        found += filter(None, (_other_value(job, name, now) for name in names if name not in ignored))
    if then.rules == now.rules:
        found += _edited_code(then, now)
    commands = differing(then.command, now.command, only_common=then.rules != now.rules)
    shown = {one.subject for one in job.select(JobPart.COMMAND)}  # with their words
    found += [JobDifference(JobPart.COMMAND, name, Phrase.DIFFERS) for name in commands if name not in shown]
    for name in differing(then.surroundings, now.surroundings, only_common=True):
        source = _OPTIONS.get(name, JobPart.OPTIONS) if name.startswith(OPTION) else JobPart.SURROUNDINGS
        found.append(JobDifference(source, name, Phrase.DIFFERS))
    return job.with_more(found)


def _other_value(job: StoredJob, name: str, now: JobFacts) -> JobDifference | None:
    """Classify a value of the driver that is not exactly what it was. Return None if that does not matter."""
    then, is_read, is_declared = job.facts, name not in now.unread, declares_inputs(job.config.inputs)
    old, new = then.values[name], now.values[name]
    if old.exact == FOREIGN:
        return _in_other_python(name, then, now, Certainty.DERIVED) if is_read else None
    is_stamp = not new.differs_from(old)
    if name.endswith(ORDER):  # iterating over a set may have caused it
        order = JobDifference(JobPart.VALUES, name.removesuffix(ORDER), Phrase.OTHER_ORDER, Certainty.DERIVED)
        return order if is_read else None
    # What looks like noise may be data, so it is ignored only if something else says that this is the same job.
    is_noise = is_stamp and NOISY in new.stable
    if (is_noise and (job.is_interrupted or is_declared)) or (is_stamp and is_declared and not is_read):
        return None
    if is_stamp and not is_noise:
        certainty = Certainty.STAMP
    else:
        certainty = Certainty.DRAWN if is_noise or _may_be_drawn(name, then, now) else Certainty.CERTAIN
    phrase = Phrase.OTHER_VALUE if old.number is None or new.number is None else Phrase.REPLACED
    source = JobPart.VALUES if is_read else JobPart.SURROUNDINGS
    return JobDifference(source, name, phrase, certainty, old.exact, new.exact)


def _may_be_drawn(name: str, then: JobFacts, now: JobFacts) -> bool:
    """Return whether a value may differ in each run, and the stored job can go on rightly all the same."""
    if then.rules != now.rules or name == SEEDS:
        return True
    if then.version != now.version and now.values[name].number is None:  # Python's own objects differ among versions
        return True
    is_within_library = name in now.outer and now.outer[name] == then.outer.get(name)
    if is_unseeded(then, now):
        return name in now.restored
    return is_within_library


def is_unseeded(then: JobFacts, now: JobFacts) -> bool:
    """Return whether the driver may have drawn other numbers: without a seed, or with one from a clock."""
    return now.is_unseeded or then.values.get(SEEDS) != now.values.get(SEEDS)


def explains_tasks(job: StoredJob, now: JobFacts) -> bool:
    """Return whether the tasks may differ in anything, since the values from which they are built were drawn anew."""
    return job.facts.version != now.version or bool(job.select(JobPart.VALUES, Certainty.DRAWN))


def other_tasks(job: StoredJob, now: JobFacts, tasks: TaskDifferences) -> Iterator[JobDifference]:
    """Classify what differs in the tasks of two jobs."""
    is_explained = explains_tasks(job, now)
    # Replicas that differ only in their noise may go on from each other's state, but must not return the same results.
    noisy = tasks.noisy if job.is_finished and not job.is_shorter else ()
    for name in (*tasks.certain, *tasks.drawn, *noisy):
        certainty = Certainty.CERTAIN if name in tasks.certain and not is_explained else Certainty.DRAWN
        yield JobDifference(JobPart.TASKS, name, Phrase.OTHER_VALUE, certainty)


def is_of_series(manifest: Manifest, now: JobFacts | None) -> bool:
    """Return whether an interrupted run of the current command has written a checkpoint."""
    return bool(now and now.series and manifest.facts.series == now.series)


def compare_files(job: StoredJob, now: JobFacts, files: JobFiles) -> StoredJob:
    """Add the comparison of the files, and of the code that this process has not reached. Add what the notes say."""
    config, note, is_declared = job.config, files.during, declares_inputs(job.config.inputs)
    job = job.with_more([*files.changed_sources(), *files.changed_driver_files(), *_other_code(job.facts, now, files)])
    # With inputs=, the user vouches for the data that no digest covers, so it counts as no more than the surroundings.
    source = JobPart.SURROUNDINGS if is_declared else JobPart.VALUES
    unreadable = (*now.unreadable, *note.unreadable) if job.outside or not is_declared else ()
    job = job.with_more(JobDifference(source, name, Phrase.INCOMPARABLE, Certainty.DERIVED) for name in unreadable)
    if config.needs.calls_engine:  # its journal looks after its outputs, and its loops after their lists of files
        inputs = files.changed_inputs(with_transient=False, with_listings=False)
        return _without_own_files(job, now, files).with_more(inputs)

    lost = files.lost(is_finished=job.is_finished)
    job = replace(job, is_cleared=any(map(is_cleared, lost))).with_more(losses(lost))
    if not job.is_finished:  # each record of a pool knows its own files
        is_pool = config.needs.results_from == "records"
        return job.with_more(files.changed_named() if is_pool else files.changed_inputs(with_transient=False))

    if not note.has_drawn:
        job = replace(job, differences=tuple(one for one in job.differences if one.subject != SEEDS))
    found = [*files.changed_inputs(), *files.changed_libraries()]
    if note.status is None:
        found.append(JobDifference(JobPart.RECORDS, "its end", Phrase.NOT_RECORDED, Certainty.UNKNOWN))
    if config.resume != "changed":  # which accepts the outputs that earlier runs have gone on without
        found += [JobDifference(JobPart.OUTPUTS, phrase, Phrase.VERBATIM) for phrase in note.missing]
    found += [JobDifference(JobPart.EFFECTS, name, Phrase.CHANGED) for name in note.effects]
    certainty = Certainty.DERIVED if job.is_interrupted else Certainty.UNKNOWN
    for name in note.incomparable:
        found.append(JobDifference(JobPart.RECORDS if name == MIXED else source, name, Phrase.INCOMPARABLE, certainty))
    return replace(job.with_more(found), status=note.status or 0)


def _without_own_files(job: StoredJob, now: JobFacts, files: JobFiles) -> StoredJob:
    """Let the values of a loop differ by themselves if its setup code has read what its steps have written."""
    if files.during.outputs.keys().isdisjoint(map(with_scratch, now.files)):
        return job
    doubted = job.select(JobPart.VALUES)
    return replace(
        job,
        differences=tuple(
            one._replace(certainty=Certainty.DRAWN) if one in doubted else one for one in job.differences
        ),
    )


def _edited_code(then: JobFacts, now: JobFacts) -> Iterator[JobDifference]:
    for name, old in then.code.items():
        if old.digest not in (now.code.get(name, old).digest, FOREIGN):
            yield JobDifference(JobPart.CODE, name, Phrase.EDITED)


def _in_other_python(subject: str, then: JobFacts, now: JobFacts, certainty: Certainty) -> JobDifference:
    return JobDifference(JobPart.CODE, subject, Phrase.OTHER_PYTHON, certainty, then.python, now.python)


def _other_code(then: JobFacts, now: JobFacts, files: JobFiles) -> Iterator[JobDifference]:
    is_comparable = then.rules == now.rules
    # A function that is not reached now may be in a module that the tasks have yet to import.
    for name, old in then.code.items():
        is_in_doubt = name not in now.code or (not is_comparable and now.code[name].digest != old.digest)
        if old.digest == FOREIGN:
            if not old.source or (old.source in then.sources and files.is_edited(old.source)):
                certainty = Certainty.CERTAIN if old.source else Certainty.DERIVED
                yield _in_other_python(f"the code of {name}", then, now, certainty)
        elif is_in_doubt and old.source in then.sources and files.is_edited(old.source):
            yield JobDifference(JobPart.CODE, name, Phrase.EDITED)
    # Likewise, one that is reached only now may be in a module that they had imported late, which is among their files.
    known, late = {old.digest for old in then.code.values()}, files.during.files
    for name, new in now.code.items() if then.code and is_comparable else ():
        if not (name in then.code or new.digest in known or with_scratch(new.source) in late):
            certainty = Certainty.DERIVED if new.source == LIBRARY else Certainty.CERTAIN  # an upgrade may rename it
            yield JobDifference(JobPart.CODE, name, Phrase.NOW_USED, certainty)

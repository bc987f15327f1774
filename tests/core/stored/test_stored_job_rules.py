"""Which stored job a new one is, and what it does with it. Each row is one rule of docs/reference/stored-jobs.md."""

import pytest

from taskgraph.config import Config
from taskgraph.core.program_needs import OF_GRAPHS
from taskgraph.core.protocol.checkpoints import Manifest, Name
from taskgraph.core.protocol.job_facts import JobFacts
from taskgraph.core.stored import wording
from taskgraph.core.stored.choice import choose_number
from taskgraph.core.stored.differences import Certainty, JobDifference, JobPart, Phrase
from taskgraph.core.stored.rules import TABLE, Reason, StartVerdict, decide
from taskgraph.core.stored.stored_job import StoredJob

RUN = "0" * 16
DIFFERENCES = {
    "misfit": (JobPart.SIZE, Certainty.CERTAIN),
    "inputs": (JobPart.INPUTS, Certainty.CERTAIN),
    "tasks": (JobPart.TASKS, Certainty.CERTAIN),
    "drawn": (JobPart.VALUES, Certainty.DRAWN),
    "stamp": (JobPart.VALUES, Certainty.STAMP),
    "database": (JobPart.VALUES, Certainty.UNKNOWN),
    "values": (JobPart.VALUES, Certainty.CERTAIN),
    "source": (JobPart.SOURCES, Certainty.CERTAIN),
    "unsure": (JobPart.VALUES, Certainty.DERIVED),
    "changes": (JobPart.OPTIONS, Certainty.CERTAIN),
    "code": (JobPart.CODE, Certainty.CERTAIN),
    "files": (JobPart.TASK_FILES, Certainty.CERTAIN),
    "outputs": (JobPart.OUTPUTS, Certainty.CERTAIN),
    "effects": (JobPart.EFFECTS, Certainty.CERTAIN),
    "command": (JobPart.COMMAND, Certainty.CERTAIN),
    "driver_files": (JobPart.DRIVER_FILES, Certainty.CERTAIN),
    "surroundings": (JobPart.SURROUNDINGS, Certainty.CERTAIN),
}


def stored(words, config, position=1, own_position=1):
    """Return a job of ten epochs. Each word is a fact about it, or names one of `DIFFERENCES`."""
    words = set(words.split())
    is_finished = "finished" in words
    name = Name(10 if is_finished and "shutdown" not in words else 7 if "further" in words else 5, RUN, 0)
    version, began = "1" if "is_vouched" in words else None, 990.0 if "short" in words else 1.0
    facts = JobFacts(code_version=version, began=began, is_repeat="is_repeat" in words)
    manifest = Manifest(
        job="fit", num_tasks=1, name=name, origin=RUN,
        number=0, inputs=(), epochs=10, final=is_finished, history={}, written=1000.0, sizes=(0,),
        was_shut_down="shutdown" in words, facts=facts,
    )  # fmt: skip
    differences = tuple(
        JobDifference(source, f"<{word}>", Phrase.VERBATIM, certainty)
        for word, (source, certainty) in DIFFERENCES.items()
        if word in words
    )
    return StoredJob(
        config=config,
        manifest=manifest,
        is_finished=is_finished,
        differences=differences,
        position=position,
        is_here=position == own_position or "here" in words,
        can_reopen=is_finished,
        **dict.fromkeys(
            words - {"finished", "shutdown", "is_vouched", "is_repeat", "short", "further", "here", *DIFFERENCES}, True
        ),
    )


def new(words):
    resume, *rest = words.split()
    return Config(
        name="fit",
        num_tasks=1,
        checkpoint="saved",
        resume=resume,
        needs=OF_GRAPHS,
        epochs=20 if "longer" in rest else 10,
        code_version="1" if "version" in rest else None,
        strict=int("strict" in rest),
    )


def rows(table):
    return [[cell.strip() for cell in line.split("|")] for line in table.strip().splitlines()]


# The stored job | the new job | what it does | what its reason or its warning says
DECISIONS = """
                                       | auto               | RESUME         |
surroundings changes                   | auto               | RESUME         |
                                       | never              | AFRESH         | resume='never'
is_requeued                            | never              | RESUME         |
source command driver_files stamp      | auto strict        | RESUME         |
drawn unsure                           | auto               | RESUME         |
drawn source                           | auto               | AFRESH         | <drawn>
unsure command                         | auto               | AFRESH         | <unsure>
drawn unsure source                    | keep               | RESUME         |
values source                          | keep               | AFRESH         | <values>
code source                            | auto               | AFRESH         | <code>
files                                  | auto               | AFRESH         | <files>
inputs command                         | idempotent         | AFRESH         | <inputs>
misfit command                         | auto               | AFRESH         | <misfit>
values                                 | auto               | REFUSE         | its files are the same: <values>
values has_unseen_cause                | auto               | AFRESH         | <values>
files is_repeat                        | auto               | REFUSE         | second time in a row: <files>
values driver_files is_repeat          | auto               | REFUSE         | <driver_files>
files source is_repeat                 | auto               | AFRESH         | <files>
files is_relaunched                    | auto               | REFUSE         | started it again: <files>
code source is_requeued                | never              | REFUSE         | started it again: <code>
code source is_awaited                 | auto               | REFUSE         | <code>
code source                            | require            | REFUSE         | resume='changed'
inputs code files source is_relaunched | changed            | RESUME         |
misfit                                 | changed            | REFUSE         | <misfit>
outputs                                | auto               | RESUME missing | <outputs>
outputs                                | changed            | RESUME         | <outputs>
outputs is_recomputed                  | auto strict        | REFUSE         | <outputs>
finished                               | auto               | AFRESH         | resume='idempotent'
finished source                        | changed            | RETURN         |
finished code source                   | changed            | AFRESH         | <code>
finished is_interrupted source stamp   | auto               | RETURN         |
finished is_interrupted drawn          | auto               | AFRESH         | <drawn>
finished stamp                         | idempotent         | AFRESH         | <stamp>
finished database                      | idempotent         | AFRESH         | <database>
finished is_vouched                    | auto version       | AFRESH         |
finished is_interrupted                | auto               | RETURN         |
finished                               | idempotent         | RETURN         |
finished is_interrupted outputs        | auto               | AFRESH         | <outputs>
finished outputs is_recomputed         | idempotent         | RETURN missing | <outputs>
finished outputs is_recomputed         | idempotent strict  | REFUSE         | <outputs>
finished outputs is_recomputed is_cleared | idempotent      | AFRESH         | <outputs>
finished outputs is_recomputed files   | idempotent         | AFRESH         | <files>
finished unsure                        | idempotent         | RETURN         |
finished is_vouched unsure driver_files | idempotent version | AFRESH        | <unsure>
finished is_interrupted effects        | auto               | AFRESH         | <effects>
finished effects                       | idempotent         | RETURN         | <effects>
finished surroundings                  | idempotent         | AFRESH         | code_version=
finished driver_files                  | idempotent         | AFRESH         | <driver_files>
finished surroundings                  | idempotent version | AFRESH         | resume='changed'
finished is_vouched surroundings       | changed version    | RETURN         | <surroundings>
finished is_vouched driver_files       | idempotent version | RETURN         | <driver_files>
finished is_vouched files              | idempotent version | AFRESH         | <files>
finished is_vouched changes            | changed version    | AFRESH         | <changes>
finished is_vouched outputs            | idempotent version | AFRESH         | <outputs>
finished is_vouched tasks              | idempotent version | AFRESH         | <tasks>
finished changes surroundings          | require            | RETURN         |
finished outputs                       | require            | RETURN missing | <outputs>
finished inputs                        | require            | REFUSE         | <inputs>
finished command                       | idempotent longer  | CONTINUE       |
finished code                          | auto longer        | AFRESH         | <code>
finished outputs                       | auto longer        | CONTINUE missing | <outputs>
finished values                        | auto longer        | AFRESH         | resume='changed'
finished values                        | changed longer     | CONTINUE       |
finished shutdown                      | auto longer        | AFRESH         |
finished shutdown values               | require            | CONTINUE       | <values>
finished shutdown surroundings         | require            | REFUSE         | epochs=5
"""


@pytest.mark.parametrize(("job", "options", "outcome", "said"), rows(DECISIONS))
def test_what_a_job_does_with_its_stored_run(job, options, outcome, said):
    job = stored(job, new(options))
    verdict, why, warning = wording.worded(decide(job), job)
    assert verdict.action.name + " missing" * bool(verdict.missing) == outcome
    assert said in " ".join([why, warning, *wording.phrases(verdict.vouched)])
    assert said or not warning


@pytest.mark.parametrize("reason", [one for one in Reason if one is not Reason.NEW])
def test_each_reason_has_a_sentence(reason):
    job = stored("finished effects", new("auto")) if any(rule.reason is reason for rule in TABLE) else None
    assert "{" not in (sentence := wording.worded(StartVerdict(reason=reason), job).why) and sentence


# The stored jobs 1, 2, ... | the new job | its position | the one that it takes | the one that it says it keeps
CHOICES = """
finished                                       | idempotent         | 1 | 1 |
finished inputs; finished                      | idempotent         | 1 | 2 |
finished; finished                             | idempotent         | 2 | 2 |
finished inputs; finished                      | auto               | 1 | 1 |
finished inputs command                        | auto               | 1 |   | 1
finished inputs                                | idempotent         | 1 |   | 1
finished inputs                                | idempotent         | 2 |   |
finished code source                           | idempotent         | 1 | 1 |
finished inputs                                | changed            | 1 | 1 |
finished command                               | idempotent         | 1 |   | 1
finished command is_vouched                    | idempotent version | 1 | 1 |
values command                                 | auto               | 1 |   | 1
values command                                 | never              | 1 |   | 1
values command; here                           | auto               | 1 | 2 |
values                                         | auto               | 1 | 1 |
values                                         | never              | 1 | 1 |
code source                                    | auto               | 1 |   | 1
code source short                              | auto               | 1 | 1 |
values source short                            | auto               | 1 | 1 |
values source command short                    | auto               | 1 |   | 1
files short                                    | auto               | 1 |   | 1
finished is_interrupted tasks; drawn           | auto               | 1 | 2 |
finished; is_interrupted                       | auto               | 1 | 2 |
finished;                                      | auto               | 1 | 1 |
finished; drawn                                | auto               | 1 | 1 |
finished values source                         | auto longer        | 1 |   | 1
code further; here source                      | changed            | 1 | 2 |
code; here code further                        | changed            | 1 | 2 |
code; here code command further                | changed            | 1 | 1 |
code command                                   | changed            | 1 | 1 |
finished code values; code                     | changed            | 1 | 2 |
finished code; code values                     | changed            | 1 | 1 |
code source                                    | require            | 1 | 1 |
"""


def choice_among(jobs, options, position=1):
    jobs = {at: stored(words, new(options), at, position) for at, words in enumerate(jobs.split(";"), 1)}
    return choose_number(position, jobs)


@pytest.mark.parametrize(("jobs", "options", "position", "number", "kept"), rows(CHOICES))
def test_which_stored_job_a_new_one_is(jobs, options, position, number, kept):
    expected = (int(one) if one else None for one in (number, kept))
    assert choice_among(jobs, options, int(position)) == (*expected, ())


def test_a_job_does_not_guess_which_of_several_others_the_user_means():
    assert choice_among("values command; here values command", "changed").rivals == (1, 2)

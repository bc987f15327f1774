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
from taskgraph.core.stored.stored_job import Distinction, StoredJob

RUN = "0" * 16
DIFFERENCES = {
    "misfit": (JobPart.SIZE, Certainty.CERTAIN),
    "inputs": (JobPart.INPUTS, Certainty.CERTAIN),
    "tasks": (JobPart.TASKS, Certainty.CERTAIN),
    "lengths": (JobPart.TASKS, Certainty.LENGTH),
    "values": (JobPart.VALUES, Certainty.CERTAIN),
    "edits": (JobPart.VALUES, Certainty.CERTAIN),
    "numbers": (JobPart.NUMBERS, Certainty.CERTAIN),
    "unsure": (JobPart.OBJECTS, Certainty.DERIVED),
    "changes": (JobPart.OPTIONS, Certainty.CERTAIN),
    "code": (JobPart.CODE, Certainty.CERTAIN),
    "files": (JobPart.TASK_FILES, Certainty.CERTAIN),
    "outputs": (JobPart.OUTPUTS, Certainty.CERTAIN),
    "effects": (JobPart.EFFECTS, Certainty.CERTAIN),
    "command_line": (JobPart.ARGUMENTS, Certainty.CERTAIN),
    "has_other_command": (JobPart.COMMAND, Certainty.CERTAIN),
    "driver_files": (JobPart.DRIVER_FILES, Certainty.CERTAIN),
    "surroundings": (JobPart.SURROUNDINGS, Certainty.CERTAIN),
}


def stored(words, config, position=1):
    """Return a job of ten epochs. Each word is a fact about it, or names one of `DIFFERENCES`."""
    words = set(words.split())
    is_finished = "finished" in words
    manifest = Manifest(
        job="fit", num_tasks=1, name=Name(10 if is_finished and "shutdown" not in words else 5, RUN, 0), origin=RUN,
        number=0, inputs=(), epochs=10, final=is_finished, history={}, written=0.0, sizes=(0,),
        was_shut_down="shutdown" in words, facts=JobFacts(code_version="1" if "is_vouched" in words else None),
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
        distinction=Distinction.SAME_PROGRAM if "why_other" in words else None,
        can_reopen=is_finished,
        **dict.fromkeys(words - {"finished", "shutdown", "is_vouched", "why_other", *DIFFERENCES}, True),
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
inputs                                 | idempotent         | REFUSE         | <inputs>
inputs                                 | changed            | RESUME         |
misfit                                 | changed            | REFUSE         | <misfit>
edits                                  | auto               | RESUME mixed   | <edits>
files                                  | auto strict        | RESUME mixed   | <files>
files is_relaunched                    | auto               | RESUME mixed   |
edits files is_mixed                   | changed            | RESUME         |
command_line                           | auto strict        | REFUSE         | <command_line>
outputs                                | auto               | RESUME missing | <outputs>
outputs                                | changed            | RESUME         | <outputs>
outputs is_recomputed                  | auto strict        | REFUSE         | <outputs>
finished                               | auto               | AFRESH         | resume='idempotent'
finished                               | changed            | AFRESH         |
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
finished is_mixed                      | idempotent         | AFRESH         | not confirmed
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
finished lengths                       | idempotent longer  | CONTINUE       |
finished code                          | auto longer        | CONTINUE mixed | <code>
finished outputs                       | auto longer        | CONTINUE missing | <outputs>
finished is_mixed                      | auto longer        | CONTINUE mixed |
finished numbers                       | auto longer        | AFRESH         | resume='changed'
finished numbers                       | changed longer     | CONTINUE       |
finished shutdown                      | auto longer        | AFRESH         |
finished shutdown values               | require            | CONTINUE       | <values>
finished shutdown surroundings         | require            | REFUSE         | epochs=5
"""


@pytest.mark.parametrize(("job", "options", "outcome", "said"), rows(DECISIONS))
def test_what_a_job_does_with_its_stored_run(job, options, outcome, said):
    job = stored(job, new(options))
    verdict, why, warning = wording.worded(decide(job), job)
    assert verdict.action.name + " mixed" * verdict.is_mixed + " missing" * bool(verdict.missing) == outcome
    assert said in " ".join([why, warning, *wording.phrases(verdict.vouched)])
    assert said or not warning


@pytest.mark.parametrize("reason", [one for one in Reason if one is not Reason.NEW])
def test_each_reason_has_a_sentence(reason):
    job = stored("finished effects", new("auto")) if any(rule.reason is reason for rule in TABLE) else None
    assert "{" not in (sentence := wording.worded(StartVerdict(reason=reason), job).why) and sentence


# The stored jobs 1, 2, ... | the new job | its position | its number | the job that it says it leaves alone
CHOICES = """
finished                                  | idempotent         | 1 | 1 |
finished inputs; finished                 | idempotent         | 1 | 2 |
finished; finished                        | idempotent         | 2 | 2 |
finished inputs; finished                 | auto               | 1 | 1 |
finished inputs                           | idempotent         | 1 | 2 | 1
finished inputs                           | idempotent         | 2 | 2 |
finished inputs                           | changed            | 1 | 1 |
finished has_other_command                | idempotent         | 1 | 2 | 1
finished has_other_command is_vouched     | idempotent version | 1 | 1 |
values                                    | auto               | 1 | 1 |
values why_other                          | auto               | 1 | 2 | 1
why_other                                 | auto               | 1 | 1 |
finished is_interrupted tasks; values     | auto               | 1 | 2 |
finished; is_interrupted                  | auto               | 1 | 2 |
finished;                                 | auto               | 1 | 1 |
finished lengths                          | idempotent longer  | 1 | 1 |
finished lengths why_other                | auto longer        | 1 | 2 | 1
finished lengths; finished                | idempotent         | 1 | 2 |
finished values numbers                   | auto longer        | 1 | 2 | 1
"""


@pytest.mark.parametrize(("jobs", "options", "position", "number", "kept"), rows(CHOICES))
def test_which_stored_job_a_new_one_is(jobs, options, position, number, kept):
    jobs = {at: stored(words, new(options), at) for at, words in enumerate(jobs.split(";"), 1)}
    choice = choose_number(int(position), jobs, jobs.keys())
    assert (choice.number, choice.kept) == (int(number), int(kept) if kept else None)

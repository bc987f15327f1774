"""From the same facts, the table reaches the same verdict as the code that it replaces, in the same words."""

import os
import sys
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from taskgraph.config import Config
from taskgraph.core.checkpoints.inputs import ARGUMENTS
from taskgraph.core.program_needs import OF_GRAPHS, OF_RUN, OF_STEPS
from taskgraph.core.protocol.checkpoints import Manifest, Name, inputs_of
from taskgraph.core.protocol.job_facts import MIXED, JobFacts, JobNote, ReadCode, ReadValue
from taskgraph.core.stored import comparison, wording
from taskgraph.core.stored.choice import choose_number, reasons_to_keep
from taskgraph.core.stored.differences import Certainty, JobDifference, JobPart, Phrase, replaced
from taskgraph.core.stored.job_files import changed_files
from taskgraph.core.stored.rules import TABLE, Reason, StartAction, decide
from taskgraph.core.stored.stored_job import Distinction
from tests.core.stored import old_decision as old

CASES, RUN = int(os.environ.get("CASES", "3000")), "0" * 16
KINDS = {
    "graph": OF_GRAPHS,
    "trainer": replace(OF_GRAPHS, takes_other_task_count="if changed", applies_edits=True),
    "pool": replace(OF_GRAPHS, takes_other_task_count="always", results_from="records"),
    "run": OF_RUN,
    "steps": OF_STEPS,
}
VALUES = [  # before and now
    (("1", "1"), ("3", "3")),
    (("10", "10"), ("20", "20")),
    (("#a", "#a"), ("#b", "#b")),
    (("#a", "#a"), ("3", "3")),
    (("17", "varies"), ("18", "varies")),
    (("#a", "~#c"), ("#b", "~#c")),
    (("#a", "~#c"), ("#b", "~#d")),
]


class Draw:
    """Draws each difference with one probability, so that both clean and very different jobs are common."""

    def __init__(self, seed):
        self.random = np.random.default_rng(seed)
        self.rate = self.one(0.02, 0.06, 0.15, 0.4)
        self.kind = self.one("graph", "graph", *KINDS)
        self.is_loop, self.has_tasks = self.kind in ("run", "steps"), self.kind in ("graph", "trainer")
        self.config = Config(
            name="fit",
            num_tasks=2,
            checkpoint="saved",
            resume=self.one("auto", "never", "require", "changed", "keep", "idempotent", "idempotent"),
            needs=KINDS[self.kind],
            epochs=self.one(10, 10, 10, 20, 4, None) if self.has_tasks else None,
            code_version=self.one(None, "1"),
            strict=self.one(0, 0, 1),
            other_ranks=self.one(0, 1) if self.kind == "steps" else 0,
            inputs=self.one((("inputs", "1"),), (("a", "1"), ARGUMENTS) if self.is_loop else ()),
        )

    def one(self, *choices):
        return choices[self.random.integers(len(choices))]

    def rare(self):
        return bool(self.random.random() < self.rate)

    def some(self, *names):
        return tuple(name for name in names if self.rare())

    def facts(self):
        """Return those of the stored job, and those of the new one."""
        then, now = {}, {}
        for name in self.some("a", "b", "c", "d.keys()"):
            is_parameter = self.one(True, False)
            then[name], now[name] = (ReadValue(*one, is_parameter) for one in self.one(*VALUES))
        new = JobFacts(
            values=now,
            unread=frozenset(name for name in now if self.one(True, False, False)),
            code={"f": ReadCode("1", "f.py")} | {name: ReadCode("2", "g.py") for name in self.some("g")},
            command={"the command line": "1"},
            surroundings={"the option log": "1", "the working directory": "1"},
            series="s",
        )
        stored = JobFacts(
            position=self.one(1, 1, 2, 3),
            values=then,
            code={"f": ReadCode("0" if self.rare() else "1", "f.py")} | {n: ReadCode("3", n) for n in self.some("h")},
            code_version=self.one(None, "1", "2" if self.rare() else "1"),
            directory="" if self.rare() else "/here",
            command=new.command | dict.fromkeys(self.some(*new.command), "0"),
            surroundings=new.surroundings | dict.fromkeys(self.some(*new.surroundings), "0"),
            series=self.one("s", "t"),
        )
        return None if self.rare() and self.rare() else stored, new

    def jobs(self):
        """Return a stored job in its old and its new form, before the comparison of its files."""
        config, (then, now) = self.config, self.facts()
        is_final = self.one(True, True, False)
        was_shut_down, is_finished = is_final and self.one(True, False, False), is_final != self.rare()
        manifest = Manifest(
            job="fit", num_tasks=3 if self.rare() else 2, origin=RUN, number=0, final=is_final, history={}, sizes=(0,),
            name=Name(10 if is_final and not was_shut_down else 5, RUN, 0), written=self.random.random(), facts=then,
            inputs=tuple((path, "0" if self.rare() else text) for path, text in inputs_of(config)),
            epochs=10 if self.has_tasks else None, was_shut_down=was_shut_down,
            arguments=self.one(("5",), ("x",)) if self.rare() else ("10",),
        )  # fmt: skip
        ignored = self.some("a")
        names, lengths = (self.some("self.u"), self.some("self.n")) if self.has_tasks else ((), ())
        first = old.compare_facts(old.compare_options(manifest, config, is_finished=is_finished), config, now, ignored)
        tasks, of_lengths = (tuple(f"{name} had another value" for name in some) for some in (names, lengths))
        second = comparison.compare_options(manifest, config, is_finished=is_finished)
        second = comparison.compare_facts(second, now, ignored).with_more(comparison.other_tasks(names, lengths))
        return replace(first, tasks=tasks, lengths=of_lengths), second, now

    def with_files(self, first, second, now):
        note = JobNote(
            status=None if self.rare() else self.one(0, 3),
            incomparable=self.some(MIXED, "database"),
            unreadable=self.some("factors"),
            effects=self.some("counter"),
            missing=self.some("its output lost is missing"),
        )
        inputs, driver, software = self.some("data"), self.some("settings"), self.some("plot.py")
        lost, is_edited = self.some("lost", "gone"), self.one(True, False)

        def files(describe):
            return SimpleNamespace(
                during=note,
                lost_outputs=lambda: lost,
                removed_outputs=lambda: lost[:1],
                is_edited=lambda source: is_edited,
                changed_inputs=lambda with_transient=True: describe(JobPart.TASK_FILES, inputs),
                changed_driver_files=lambda: describe(JobPart.DRIVER_FILES, driver),
                changed_software=lambda: describe(JobPart.SURROUNDINGS, software),
            )

        first = old.compare_files(first, self.config, now, files(lambda _, paths: [f"{p} has changed" for p in paths]))
        second = comparison.compare_files(second, now, files(changed_files))
        if self.rare():
            first = replace(first, moved=("path is b and was a",))
            second = second.with_more([replaced(JobPart.OUTPUT_NAMES, "path", "a", "b")])
        if first.is_finished and self.rare():
            first = replace(first, changes=(*first.changes, "its tasks were not compared"))
            unknown = JobDifference(JobPart.RECORDS, "its tasks", Phrase.NOT_COMPARED, Certainty.UNKNOWN)
            second = second.with_more([unknown])
        flags = {name: bool(first.outputs) and self.one(True, False) for name in ("is_cleared", "is_recomputed")}
        return replace(first, **flags), replace(second, **flags)


@pytest.fixture(autouse=True)
def as_before(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["script.py", "10"])
    monkeypatch.setattr("taskgraph.core.stored.job_files.shown", str)
    monkeypatch.setattr(type(OF_RUN), "returns_from_exit", property(lambda it: it.results_from == "exit"), False)


def test_the_verdicts_agree():
    reached = Counter()
    for seed in range(CASES):
        draw = Draw(seed)
        first, second, now = draw.jobs()
        assert first.is_of_use(draw.config) == second.is_of_use, seed
        if second.is_of_use and second.manifest.facts and draw.kind != "steps":
            first, second = draw.with_files(first, second, now)
        flags = {name: draw.one(True, False, False, False) for name in ("is_relaunched", "is_requeued")}
        flags["can_reopen"] = first.is_finished and not draw.rare()
        expected, second = old.decide(replace(first, **flags), draw.config), replace(second, **flags)
        verdict, why, warning = wording.worded(decide(second), second)
        is_returned = verdict.action is StartAction.RETURN
        found = old.StartVerdict(
            action=old.StartAction[verdict.action.name],
            why=why,
            warning=warning,
            status=verdict.status if is_returned else expected.status,  # only a job that returns uses it
            vouched=wording.phrases(verdict.vouched),
            is_mixed=verdict.is_mixed,
            missing=wording.phrases(verdict.missing),
            repeats=verdict.repeats,
            is_for_outputs=verdict.reason is Reason.LOST_OUTPUTS,
            is_cleared=verdict.is_cleared,
            remedy=verdict.remedy or "",
        )
        assert found == expected, seed
        reached[verdict.action, verdict.reason] += 1
    assert CASES < 50_000 or reached.keys() == {(rule.action, rule.reason) for rule in TABLE}


def test_the_choices_agree():
    for seed in range(CASES // 2):
        draw, firsts, seconds = Draw(seed), {}, {}
        for number in range(1, draw.one(2, 3, 4)):
            firsts[number], seconds[number], _ = draw.jobs()
            assert bool(firsts[number].differences) == bool(seconds[number].parameters), seed
            if (firsts[number].differences or firsts[number].lengths) and draw.one(True, False):
                firsts[number] = replace(firsts[number], why_other="this program has started that one too")
                seconds[number] = replace(seconds[number], distinction=Distinction.SAME_PROGRAM)
        position = draw.one(1, 1, 2)
        expected = old.choose_number(draw.config, position, firsts, firsts.keys())
        choice = choose_number(position, seconds, seconds.keys())
        assert choice == expected[:2], seed
        if choice.kept is not None:
            text = wording.why_kept(kept := seconds[choice.kept], "fit", reasons_to_keep(kept), "")
            assert text.partition("kept: ")[2].partition(". To continue")[0] == expected.why, seed

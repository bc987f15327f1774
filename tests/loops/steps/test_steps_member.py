"""The ranks of `tg.steps` agree, whatever each of them observes, and in whichever order they run.

Each rank is a generator that plays a program against its `StepsMember`, and yields where a real one would wait for the
others. Clocks, signals, requests, failures and memory differ between the ranks by a seeded draw.
"""

import random
from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from taskgraph.core.protocol.stopping import Stopped
from taskgraph.loops.steps import steps_actions as do
from taskgraph.loops.steps.loop_stride import Stride
from taskgraph.loops.steps.steps_actions import Heard, LocalView, NextStep, StepsVote
from taskgraph.loops.steps.steps_member import MOST_FAILURES, StepsMember, StepsOptions, StepsPhase
from tests.helpers.selection import scaled

PAUSE_S = 30.0


@dataclass(frozen=True)
class Scenario:
    """A job. `loops` has the number of steps of each outermost loop, and of the loop within each of its steps."""

    seed: int = 0
    ranks: int = 3
    loops: tuple = ((12, 0),)
    options: StepsOptions = field(default_factory=StepsOptions)
    resumes_in_loop: int | None = None
    step_s: float = 0.2
    requests: float = 0.0
    failures: float = 0.0
    slow_memory: float = 0.0
    calls: float = 0.0
    gaps: float = 0.0
    signals: float = 0.0


chances = st.sampled_from([0.0, 0.0, 0.05, 0.4])
scenarios = st.builds(
    Scenario,
    seed=st.integers(0, 10**6),
    ranks=st.integers(1, 5),
    loops=st.lists(st.tuples(st.integers(1, 25), st.integers(0, 4)), min_size=1, max_size=3).map(tuple),
    options=st.builds(
        StepsOptions,
        checkpoint_steps=st.none() | st.integers(1, 7),
        max_lost_s=st.none() | st.sampled_from([0.1, 2.0]),
        has_hosts=st.booleans(),
        has_backups=st.booleans(),
        long_step_s=st.just(10.0),
    ),
    resumes_in_loop=st.none() | st.integers(0, 3),
    step_s=st.sampled_from([0.001, 0.2, 15.0]),
    requests=chances,
    failures=chances,
    slow_memory=chances,
    calls=chances,
    gaps=chances,
    signals=chances,
)


class Rank:
    """Plays the program, the session and the engine of one rank, and notes what the tests ask about."""

    def __init__(self, number, scenario):
        self.scenario, self.random = scenario, random.Random(f"{scenario.seed} {number}")
        self.member = StepsMember(number, scenario.options, is_resuming=scenario.resumes_in_loop is not None)
        self.now = self.random.uniform(1, 1e4)
        self.beats = self.step = 0
        self.heard, self.handler_waits, self.paused_until = Heard.NOTHING, False, 0.0
        self.is_asked = self.has_gap = self.has_failed = False
        self.waiting_calls = []  # for each, the number of boundaries that it still needs
        self.commits, self.meetings, self.endings, self.faults = [], [], [], []

    def happens(self, chance):
        return self.random.random() < chance

    def program(self):
        for number, (steps, inner) in enumerate(self.scenario.loops):
            yield from self.loop(f"loop {number}", steps, inner, Stride(self.now), number)
        yield from self.execute(self.member.program_ends(0))

    def loop(self, name, steps, inner, stride, number=None):
        member, is_outermost, inner_stride = self.member, number is not None, Stride(self.now)
        if is_outermost:
            self.step = 0
        yield from self.react(member.loop_begins(f"start of {name}", self.random.randrange(100)))
        if is_outermost and number == self.scenario.resumes_in_loop:
            yield from self.react(member.saved_step_reached(has_stale_values=self.happens(0.5)))
        else:
            yield from self.react(member.steps_begin(NextStep(self.step, is_outermost), is_first_loop=number == 0))
        done, saves_inner, stride.began = 0, True, self.now
        while True:
            member.stride_begins(stride, NextStep(self.step, is_outermost))
            while stride.left and done < steps:
                self.work()
                if inner and saves_inner:
                    yield from self.loop(f"loop in {name}", inner, 0, inner_stride)
                done, stride.left, saves_inner = done + 1, stride.left - 1, False
                self.step += is_outermost
            if done == steps:
                stride.left = stride.left or 1
                break
            yield from self.react(
                member.stride_ends(f"in {name}", stride, NextStep(self.step, is_outermost), self.look())
            )
            saves_inner = member.plan_stride(stride, self.now)
        yield from self.react(member.loop_ends(f"end of {name}", NextStep(self.step, is_outermost), self.look()))
        if self.waiting_calls and not (self.scenario.failures or self.scenario.signals):
            self.faults.append("a call waits after its loop")

    def work(self):
        scenario = self.scenario
        self.beats += 1
        self.now += scenario.step_s * self.random.uniform(0.2, 3)
        self.has_gap |= self.happens(scenario.gaps)
        if self.member.is_resuming:
            return
        self.is_asked |= self.happens(scenario.requests)
        if self.happens(scenario.calls):
            self.waiting_calls.append(2 if scenario.options.has_hosts else 1)
            self.member.call_added()
        if self.happens(scenario.signals):
            if self.handler_waits or self.now < self.paused_until or self.happens(0.3):  # it cannot wait
                self.heard = Heard.HANDLED
                self.deliver()
            else:
                self.heard, self.handler_waits = Heard.WAITING, True

    def deliver(self):
        self.handler_waits, self.paused_until = False, self.now + PAUSE_S

    def look(self):
        heard, self.heard = self.heard, Heard.NOTHING
        self.was_paused = self.now < self.paused_until
        awaits_memory = self.happens(self.scenario.slow_memory)
        return LocalView(self.now, self.is_asked, awaits_memory, heard, self.was_paused, self.was_paused)

    def react(self, actions):
        self.was_paused = self.now < self.paused_until
        yield from self.execute(actions)
        yield from self.execute(self.member.program_continues())
        assert self.member.phase is StepsPhase.IN_PROGRAM

    def execute(self, actions):
        for action in actions:
            match action:
                case do.Meet(place, vote):
                    tally = yield place, vote._replace(has_new_gaps=self.has_gap)
                    self.meetings.append((place, self.step, tally))
                    yield from self.execute(self.member.met(tally))
                case do.ShareGaps():
                    yield "sharing gaps", StepsVote()
                    self.has_gap = False
                case do.TakeState():
                    self.has_failed = self.happens(self.scenario.failures)
                    has_memory = not self.happens(self.scenario.slow_memory)
                    yield "in a collective adapter", StepsVote()
                    taken = self.member.state_taken(int(self.now), has_failed=self.has_failed, has_memory=has_memory)
                    yield from self.execute(taken)
                case do.CommitBoundary():
                    yield repr(action), StepsVote()  # the ranks have to agree on each of its fields
                    self.commit(action)
                case do.MeasureCost():
                    cost_s = self.random.uniform(1e-4, 0.02)
                    self.now += cost_s
                    self.member.cost_measured(self.now, cost_s, is_warm=False)
                case do.DeliverSignal():
                    self.deliver()
                case do.Finish() | do.Refuse() | do.FailJob() | do.StopJob():
                    self.endings.append(type(action))

    def commit(self, commit):
        for is_wrong, fault in [
            (self.has_failed, "a boundary lacks the state of a rank"),
            (self.was_paused, "a boundary has what a handler has done"),
            (self.member.is_resuming, "a boundary lies before the saved step"),
        ]:
            if is_wrong:
                self.faults.append(fault)
        self.commits.append((self.step, commit))
        self.waiting_calls = [left for needs in self.waiting_calls if (left := needs - 1 - commit.is_repeated) > 0]
        self.is_asked = False
        self.member.committed()


def play(scenario):
    """Run all ranks in a random order, and return them. Fail where a real job would hang, or end with a mismatch."""
    ranks = [Rank(number, scenario) for number in range(scenario.ranks)]
    programs, order, tally = {rank: rank.program() for rank in ranks}, random.Random(scenario.seed), None
    while True:
        places, votes = set(), []
        for rank in order.sample(ranks, len(ranks)):
            try:
                place, vote = programs[rank].send(tally)
            except StopIteration:
                place, vote = None, StepsVote()
            places.add((place, rank.beats))
            votes.append(vote)
        assert len(places) == 1, f"the ranks wait at different places: {places}"
        if place is None:
            return ranks
        tally = StepsVote.from_numbers([float(max(numbers)) for numbers in zip(*votes, strict=True)])


@pytest.mark.slow
@settings(max_examples=scaled(200))
@given(scenarios)
def test_all_ranks_meet_at_the_same_steps_and_commit_only_what_may_be_restored(scenario):
    ranks = play(scenario)
    reaches_saved_step = (scenario.resumes_in_loop or 0) < len(scenario.loops)
    for rank in ranks:
        assert rank.faults == []
        assert rank.commits == ranks[0].commits
        assert rank.endings == [do.Finish if reaches_saved_step else do.Refuse]
        assert rank.member.phase is StepsPhase.OVER


@given(st.integers(0, 10**6), st.integers(1, 7), st.sampled_from([0.001, 0.2]), chances)
def test_exactly_the_steps_of_checkpoint_steps_are_written(seed, every, step_s, slow_memory):
    options = StepsOptions(checkpoint_steps=every)
    (rank, *_) = play(Scenario(seed, loops=((30, 2),), options=options, step_s=step_s, slow_memory=slow_memory))
    assert [step for step, commit in rank.commits if commit.is_written] == list(range(every, 30, every))


@given(st.integers(0, 10**6))
def test_the_request_of_one_rank_gets_a_boundary_at_the_next_meeting(seed):
    (rank, *_) = play(Scenario(seed, loops=((40, 0),), requests=0.05, slow_memory=0.4))
    needed = {step for _, step, tally in rank.meetings if tally.needs_boundary}
    assert 40 in needed
    assert needed <= {step for step, _ in rank.commits}


def test_short_steps_meet_rarely():
    (rank, *_) = play(Scenario(loops=((5000, 0),), step_s=0.0001))
    assert len(rank.meetings) < 30


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mutation", "symptom"),
    [
        ({"is_early": None}, "different places"),
        ({"lacks_memory": None}, "different places"),
        ({"took_s": None}, "different places"),
        ({"has_failed": False}, "lacks the state"),
        ({"is_paused": False}, "what a handler has done"),
        ({"has_calls": False}, "a call waits"),
    ],
)
def test_the_schedules_notice_a_rank_that_ignores_the_tally(monkeypatch, mutation, symptom):
    """None stands for the rank's own vote."""
    execute, met = Rank.execute, StepsMember.met

    def remembering(self, actions):
        for action in actions:
            self.member.own = getattr(action, "vote", None)
            yield from execute(self, [action])

    def mistaken(self, tally):
        wrong = {name: getattr(self.own, name) if value is None else value for name, value in mutation.items()}
        return met(self, tally._replace(**wrong))

    def play_many():
        for seed in range(30):
            chance = ["slow_memory", "failures", "signals", "calls"][seed % 4]
            for rank in play(Scenario(seed, loops=((60, 0),), options=StepsOptions(has_hosts=True), **{chance: 0.1})):
                assert rank.faults == [], rank.faults

    play_many()
    monkeypatch.setattr(Rank, "execute", remembering)
    monkeypatch.setattr(StepsMember, "met", mistaken)
    with pytest.raises(AssertionError, match=symptom):
        play_many()


def boundary(member, tally=None, **outcome):
    """Ask one rank for a boundary, and return the actions up to its end."""
    (meet,) = member.stride_ends("here", Stride(0.0), NextStep(1), LocalView(1.0, is_asked=True))
    assert member.met(tally or meet.vote) == [do.TakeState()]
    *before, meet = member.state_taken(0, **{"has_failed": False, "has_memory": True, **outcome})
    return before + member.met(meet.vote) + member.program_continues()


def test_a_handler_runs_after_one_more_checkpoint():
    commit, _, deliver = boundary(StepsMember(0, StepsOptions()), StepsVote(heard=Heard.WAITING, is_early=True))
    assert commit.is_written and commit.defers_stop
    assert deliver == do.DeliverSignal()


def test_only_repeated_failures_are_a_gap_in_the_protection():
    member = StepsMember(0, StepsOptions())
    reports = [do.ReportUnsaved() in boundary(member, has_failed=True) for _ in range(MOST_FAILURES)]
    assert reports == [False] * (MOST_FAILURES - 1) + [True]
    boundary(member)
    assert do.ReportUnsaved() not in boundary(member, has_failed=True)


def test_a_stop_fails_if_no_step_can_be_saved():
    member = StepsMember(0, StepsOptions())
    first, later = (Stopped(boundary=at, outcome="stopped") for at in (1, 2))
    assert member.amend_stop(first, None) is first
    boundary(member, has_failed=True)
    assert member.amend_stop(first, "x is a socket").status == 1
    assert member.amend_stop(later, "x is a socket") is later


@given(st.integers(0, 2), st.booleans(), st.booleans(), st.booleans())
def test_a_job_finishes_only_if_its_program_has_done_all_its_work(status, is_resuming, has_left, has_raised):
    member = StepsMember(0, StepsOptions(), is_resuming=is_resuming)
    status = status or int(has_raised)
    actions = member.program_ends(status, has_raised=has_raised, has_left=has_left)
    if isinstance(actions[-1], do.Meet):
        actions += member.met(actions[-1].vote)
    kinds = [type(action) for action in actions]
    assert (do.Finish in kinds) == (not status and not is_resuming and not has_left)
    assert (do.StopJob in kinds) == (has_left and not has_raised)
    assert kinds[-1] in (do.Finish, do.FailJob, do.Refuse)

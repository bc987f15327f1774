"""Find the job that the user means, read its record, and give it commands."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import click

from taskgraph.config import JOB_NAME, from_environment
from taskgraph.core.record.commands import Answer, Verb
from taskgraph.core.record.format import decode, loads
from taskgraph.core.record.model import Record
from taskgraph.core.record.words import duration, printable
from taskgraph.core.system.user_directory import shared_memory
from taskgraph.core.watch.places import live_places
from taskgraph.core.watch.record_place import RECORD, RecordPlace
from taskgraph.errors import TaskgraphError, UsageError

JOB = click.argument("job", required=False)
JOB_HELP = (
    "JOB is the name of a job that runs on this machine, the location of its checkpoints, or its record. Default: "
    "the jobs of this machine, and those at TASKGRAPH_CHECKPOINT and TASKGRAPH_RECORD."
)

POLL_S = 0.2
FRESH_S = 3.0
"""A record of this age, in seconds, needs no request for a newer one."""
PATIENCE_S = 6.0
SILENT_S = 10.0
RANKS_PER_S = 200
"""A larger job writes its record less often. The interval grows by one second for this number of ranks."""
DEAD_S = 900.0
"""A job counts as dead once its record is this many seconds old. A live job writes it every minute."""


@dataclass(slots=True)
class Found:
    """A job, and where its record is.

    Attributes
    ----------
    is_here
        Whether the place is that of a job with processes on this machine.
    is_named
        Whether the user has named the very file. Then it may be another user's.
    is_gone
        Whether the record has been removed: the job has ended.
    """

    place: RecordPlace
    record: Record
    is_here: bool = False
    is_named: bool = False
    is_gone: bool = False
    _content: bytes = b""
    _changed_at: float | None = None
    _requests: list[str] = field(default_factory=list)

    @property
    def runs(self) -> bool:
        """Whether the job runs, as far as its record knows."""
        return self.record.state == "running" and not self.is_gone

    @property
    def is_relaunching(self) -> bool:
        """Whether the job's supervisor, on this machine, has begun a launch that has not come to its steps."""
        causes = Path(self.place.path).parent.glob("*.cause") if self.is_here and self.runs else ()
        with suppress(OSError):  # the job has just ended
            return any(one.stat().st_mtime > self.record.written_at for one in causes)
        return False

    @property
    def age_s(self) -> float:
        """The age of the record. Once it was seen to change, the clocks of the machines do not matter."""
        if self._changed_at is not None:
            return time.monotonic() - self._changed_at
        return max(time.time() - self.record.written_at, 0.0)

    @property
    def silent_after_s(self) -> float:
        """The time without news after which the job or one of its ranks counts as silent, in seconds."""
        return SILENT_S + 2 * len(self.record.ranks) / RANKS_PER_S

    def read(self) -> None:
        """Read the record again. That of a job which has ended on this machine may still be with its checkpoints."""
        content = self.place.read(of_anyone=self.is_named)
        if content is None and self.is_here and self.record.checkpoint:
            with suppress(TaskgraphError):
                kept = _at(RecordPlace.of_job(self.record.checkpoint, self.record.name))
                self.record = kept.record if kept is not None and kept.record.id == self.record.id else self.record
        self.is_gone = content is None
        if content is not None and content != self._content:
            with suppress(UsageError):  # not each filesystem replaces a file at once
                self.record, self._content, self._changed_at = decode(content), content, time.monotonic()

    def ask(self, verb: Verb) -> str:
        """Leave a command for the job, and return its id."""
        self._requests.append(self.place.ask(self.record.carried.run, verb.encode()))
        return self._requests[-1]

    def ask_for_news(self) -> None:
        """Let the job keep its record fresh for a while, if it can be asked."""
        self.withdraw()
        if self.runs and self.age_s < DEAD_S:
            with suppress(TaskgraphError):  # the place may be read-only from here
                self.ask("watch")

    def withdraw(self) -> None:
        """Remove all that this process has left at the place."""
        while self._requests:
            with suppress(TaskgraphError):
                self.place.withdraw(self._requests.pop())

    def command(self, verb: Verb, patience_s: float) -> Answer:
        """Give the job a command, and return its answer. Raises ClickException if it gives none, or refuses."""
        name = printable(self.record.name)
        number, until = self.ask(verb), time.monotonic() + patience_s
        try:
            while (content := self.place.answer_to(number)) is None:
                self.read()
                if not self.runs:
                    raise click.ClickException(f"{name} has ended")
                if time.monotonic() > until:
                    raise click.ClickException(
                        f"{name} is not responding, and was last seen {duration(self.age_s)} ago. It may have been "
                        "killed or be relaunching, or a library may be holding the GIL in the rank that writes its "
                        "record"
                    )
                time.sleep(POLL_S)
        finally:
            self.withdraw()
        if (answer := loads(Answer, content)).is_refused:
            raise click.ClickException(f"{name}: {printable(answer.text)}")
        return answer


@contextmanager
def errors() -> Iterator[None]:
    """Show the errors of taskgraph as messages."""
    try:
        yield
    except TaskgraphError as error:
        raise click.ClickException(printable(str(error))) from error


def find_jobs(text: str | None) -> list[Found]:
    """Return the jobs that an argument stands for, as `JOB_HELP` says. Raises ClickException if it names none."""
    with errors():
        here = _newest(filter(None, (_at(place, is_here=True) for place in live_places(shared_memory()))))
        if text is not None and (named := _named(here, text)):
            return named
        if text is not None and not text.endswith(".py") and (found := list(_below(text))):
            return found
        urls = filter(None, (from_environment(option, os.environ) for option in ("checkpoint", "record")))
        usual = _newest([*here, *(one for url in urls for one in _below(url))])
    if text is None:
        return usual
    if named := _named(usual, text):
        return named
    others = f"; known jobs: {_listed(usual)}" if usual else ""
    raise click.ClickException(
        f"{text!r} is neither one of your jobs on this machine nor a location with a job's record{others}. From "
        "another machine, or after a stop, pass the location of its checkpoints. A job that has finished has a record "
        "only with --record"
    )


def find_job(text: str | None, *, running: bool = False) -> Found:
    """Return the one job that an argument stands for. Among several, those that run come first.

    Raises
    ------
    ClickException
        There is none, or several, or it has ended although it has to be `running`.
    """
    jobs = find_jobs(text)
    jobs = [one for one in jobs if one.runs and one.age_s < DEAD_S] or jobs
    if not jobs:
        raise click.ClickException(
            "you have no running jobs on this machine: pass a job's checkpoint location or record file"
        )
    if len(jobs) > 1:
        raise click.ClickException(f"there are several jobs, so specify one: {_listed(jobs)}")
    if running and not jobs[0].runs:
        raise click.ClickException(f"{printable(jobs[0].record.name)} is not running: it has {jobs[0].record.state}")
    return jobs[0]


def refresh(jobs: Sequence[Found], *, with_ranks: bool = False) -> None:
    """Ask the jobs with old records for new ones, and wait a few seconds for them."""

    def is_old(job: Found) -> bool:
        heard_at = min((one.seen_at for one in job.record.live if with_ranks), default=job.record.written_at)
        age_s = max(job.age_s, job.record.written_at - heard_at) - len(job.record.ranks) / RANKS_PER_S
        return job.runs and not job.is_relaunching and job.age_s < DEAD_S and age_s > FRESH_S

    old, until = list(filter(is_old, jobs)), time.monotonic() + PATIENCE_S
    try:
        for job in old:
            job.ask_for_news()
        while any(map(is_old, old)) and time.monotonic() < until:
            time.sleep(POLL_S)
            for job in filter(is_old, old):
                with errors():
                    job.read()
    finally:
        for job in old:
            job.withdraw()


def _at(place: RecordPlace, *, is_here: bool = False, is_named: bool = False) -> Found | None:
    content = place.read(of_anyone=is_named)
    return None if content is None else Found(place, decode(content, str(place)), is_here, is_named, _content=content)


def _below(url: str) -> Iterator[Found]:
    """Yield the job of a file or of a directory, or those of the directories within it."""
    if os.path.isfile(url):
        place = RecordPlace(os.path.dirname(url) or ".", file=os.path.basename(url))
        yield from filter(None, [_at(place, is_named=True)])
    elif url.lower().endswith(".json"):
        yield from filter(None, [_at(RecordPlace.at(url, ""), is_named=True)])
    elif url:
        place = RecordPlace.of_job(url, "")
        names = sorted(filter(JOB_NAME.fullmatch, place.names()))
        places = [place] if RECORD in names else [RecordPlace.of_job(url, name) for name in names]
        yield from filter(None, map(_at, places))


def _newest(jobs: Iterable[Found]) -> list[Found]:
    """Return each job once, the oldest first. Its place on this machine answers fastest."""
    ordered = sorted(jobs, key=lambda one: (one.is_here, one.record.written_at))
    by_id = {(one.record.name, one.record.id): one for one in ordered}
    return sorted(by_id.values(), key=lambda one: one.record.began_at)


def _named(jobs: Sequence[Found], text: str) -> list[Found]:
    by_name = [one for one in jobs if one.record.name == text]
    if text.endswith(".py"):
        return by_name or [one for one in jobs if os.path.basename(text) == _script_of(one.record)]
    return by_name or [one for one in jobs if len(text) >= 4 and one.record.id.startswith(text)]


def _script_of(record: Record) -> str:
    return os.path.basename(record.command.partition(" ")[0].strip("'"))


def _listed(jobs: Sequence[Found]) -> str:
    names = [one.record.name for one in jobs]

    def word(job: Found) -> str:
        name = job.record.name
        return (
            job.place.shown if not job.is_here else name if names.count(name) == 1 else f"{job.record.id[:8]} ({name})"
        )

    return printable(", ".join(map(word, jobs)))

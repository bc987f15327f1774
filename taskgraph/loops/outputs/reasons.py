"""The reasons why a file may differ from the same file after a run without failures.

In a warning, each text follows a list of files, to which its "they" refers. Journals store these texts, and a resume
compares some of them by value. Rewording such a text therefore changes the journal's format.
"""

from __future__ import annotations

# The job has no right to roll the files back.
FOREIGN = "they were there before the job, and may belong to others too; if they do not, list them in outputs="
DISTURBED = "somebody else has changed them"
OTHER_JOB = "another job in this directory writes them too"
UNREAD = "another job in this directory may write them too, and its journal cannot be read"
LOCKED = "another process has locked them"
CHILD = "a child process has changed them; if they belong to this job, list them in outputs="
CACHE = "they are in a cache, which others may use"
COMMITTED = "tg.on_commit has written them too, and that is never undone"
ELSEWHERE = "they are outside this copy of the run"
TEMPORARY = "they were there before the job, in a temporary or system directory; to roll them back, use outputs="

# The files are not as the job left them.
MISSING = "they were missing at a resume: somebody has moved, compressed or removed them"
SHORTER = "they are shorter than the job left them: they were edited, or a lost host had not flushed them"
VANISHED = "they were in a temporary directory, and are gone or on another host; write them to the working directory"
MARKER = (
    "they are empty, and the job failed again after a rollback removed them; steps that check for them may skip their "
    "work"
)

# The journal lacks the records or copies that a rollback needs.
LOST = "the journal has no copy of their old content: that needs room on the disk, and within outputs_limit_mb="
UNRECORDED = "the journal could not record a change to them, as on a full disk"
EXCHANGED = "their names were swapped, which cannot be undone"
NAME_TAKEN = "a step has renamed them, and a file that is not rolled back has the old name of one within them"
BEYOND = "the journal does not reach back to this checkpoint"
REWOUND = "a rewind has taken them back beyond this checkpoint, and the steps in between do not write them again"
DAMAGED = "the journal is damaged"
LARGE_TEMPORARY = "they are temporary, and too large or too many for a snapshot; create them in the working directory"
NO_JOURNAL = "the journal is missing"
UNSEEN = "their changes were not seen, because the journal's library was not loaded into the ranks"

WITHOUT_WAY_BACK = frozenset({LOST, UNRECORDED, BEYOND, REWOUND, DAMAGED})
"""Reasons that blame only the journal. No other writer is involved, so a snapshot with the file may restore it."""

# The repeated setup code has changed the files, and the rollback keeps that change.
REPEATED = "the setup code has removed or overwritten them again; their old content is in undone/"

# Problems that are detected while the job runs, not during a rollback.
PUT_BACK = "the job has not made them again, so they are back as the failed run had left them"
THREAD = (
    "a thread writes them, and has not rewritten everything that was rolled back: that data may belong to earlier steps"
)
SECOND_START = "a second start of this job has overwritten or removed them; their old content is in undone/"
UNSYNCED = "they could not be synced to the disk for a checkpoint"

"""Roll back the output files of a `taskgraph.steps` program together with its variables.

After a failure, a job repeats the steps since its last snapshot, so the files that those steps changed must return to
their state at that snapshot (docs/loops/outputs.md). The *journal* is the undo log that makes this possible. The
compiled library in ``_native/journal/`` writes it, and this package reads, trims and undoes it. Read `records.py`
first. The package may import `launch` and all layers below it.

Terms used throughout the package:

- *Setup code*: the code before the loop, which runs again in each launch. Identifiers call it the ``start``. Until the
  loop is reached, its changes are recorded in a separate *start directory*.
- *Segment*: the records from one snapshot boundary to the next.
- *Stamp*: the timestamp of a record or a boundary, in nanoseconds.
- *Followed*: a path is followed if the journal records changes to it.
- *Copy*: old content of a file, saved in the journal before the program overwrote or removed it.
- *Plan*: the list of records that a rollback undoes. Each entry is an *undo step*, not to be confused with a step of
  the program's loop.
- *Stash*: the directory ``undone``, which keeps whatever a rollback removes, so that no data is lost.
"""

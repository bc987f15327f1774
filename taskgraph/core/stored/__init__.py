"""Decide whether a job resumes, returns its stored results or computes again, for every kind of program.

The decision has four steps. The first two read the store and the files that a job has used, and the last one writes:

1. **Gather.** Each kind of program supplies facts: the code that it runs (`UserCode`), how its tasks begin, and how a
   final state yields its results (`ProgramNeeds`). `same_name` and `candidates` read those of the stored jobs.
2. **Compare.** `comparison` and `job_files` turn both into a `StoredJob` with typed `differences`.
3. **Decide.** `choice` picks the stored job that corresponds to the new one. The table in `rules` then gives
   an action and a reason.
4. **Act.** `wording` writes the sentences. `stored_run` reports them, and stores the notes for the next run.

``taskgraph run`` may skip a whole script before any job starts (`idempotent`). It does so only if nothing
differs. Otherwise the script starts, and the table decides.

It may import `checkpoints`, and all layers below. Read `rules.py` first.
"""

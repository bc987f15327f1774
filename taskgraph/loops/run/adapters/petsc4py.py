"""PETSc: recognize its errors, and recommend `taskgraph.steps` instead of `taskgraph.run`.

PETSc's objects are tied to MPI communicators between processes. A task may move to another process after a failure, so
it cannot keep such objects.
"""

from __future__ import annotations

from taskgraph.loops.run.hints import hints

hints.with_own_communicators.append(r"petsc4py\.PETSc\.")

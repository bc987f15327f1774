"""PETSc: its objects connect processes, so no task can keep them."""

from __future__ import annotations

from taskgraph.loops.run.hints import hints

hints.with_own_communicators.append(r"petsc4py\.PETSc\.")

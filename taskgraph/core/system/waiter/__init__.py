"""The waiter, by which graphs and `taskgraph.run` survive the death of a rank under plain ``mpirun``.

Open MPI's launcher, PRRTE, ends a job if a process that it has started is killed. Only a job that was launched as
recoverable (``--with-ft ulfm``) is spared, and by the time a rank runs it is too late to ask for that:
https://github.com/openpmix/prrte/blob/v3.0.14/src/mca/errmgr/dvm/errmgr_dvm.c#L410

So that process forks when it imports taskgraph: the child is the rank, and the parent becomes its *waiter*. PRRTE only
watches the waiter, which normally ends in the same way as the rank. But if the rank dies within a job that can go on
without it, the waiter notifies the other ranks as a recoverable launch would, and exits with status 0.

`fork.py` is the side of the rank, and `wait.py` that of the waiter. It may import the rest of `system`, and all layers
below. Read `fork.py` first.
"""

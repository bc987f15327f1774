"""The waiter, by which graphs and `taskgraph.run` survive the death of a rank under plain ``mpirun``.

Open MPI's launcher ends a job if a process that it has started is killed. So that process forks when it imports
taskgraph: the child is the rank, and the parent becomes its *waiter*. The waiter ends as the rank does, unless the rank
dies within a job that can go on without it.

`fork.py` is the side of the rank, and `wait.py` that of the waiter. It may import the rest of `system`, and all layers
below. Read `fork.py` first.
"""

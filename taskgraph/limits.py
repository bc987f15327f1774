"""The limits on what a program may pass. Beyond them, it gets an error instead of a crash or a hang."""

DEEPEST_VALUE = 100
"""The most levels of containers in a tag, in ``inputs=``, and in a value of a reduction. Their code is recursive."""

DEEPEST_STATE = 20_000
"""The most references on the shortest way from a variable to an object of the state. A cycle does not lengthen it."""

MOST_TASK_IDS = 100_000
"""The most ids in a list of tasks, unless the job has more tasks. A list may name a task several times."""

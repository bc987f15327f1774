import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    errors = []
    for step in comm.steps(STEPS):
        try:
            try:
                getattr(comm.allreduce(step), "missing")  # noqa: B009
            except AttributeError as error:
                error.add_note("tried")
                raise KeyError(step) from error
        except KeyError as error:
            errors.append(error)
    causes = [error.__cause__ for error in errors]
    return errors, [(cause.name, cause.__notes__, cause.__context__) for cause in causes]


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)

import taskgraph as tg

TASKS = 3
STEPS = 7
LIKE_A_PLAIN_LOOP = True
MANY, ROWS = dict.fromkeys(range(300), 0), [[] for _ in range(200)]


def main(comm):
    for step in comm.steps(STEPS):
        for key in MANY:
            if key % 100 == 0:
                comm.barrier()  # other tasks change theirs meanwhile
            MANY[key] += step
        MANY.pop(step)
        MANY[-1 - step] = step
        ROWS[step].append(ROWS[step - 1])
        ROWS.append([step])
    return comm.gather((MANY, len(ROWS), ROWS[2][0] is ROWS[1]))


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)

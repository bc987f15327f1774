from sklearn.linear_model import SGDClassifier

import taskgraph as tg

TASKS = 3
STEPS = 7
LIKE_A_PLAIN_LOOP = True
MODEL = SGDClassifier(random_state=1)


def main(comm):
    weights = None
    for step in comm.steps(STEPS):
        MODEL.partial_fit([[step, 1.0], [1.0, step]], [0, 1], classes=[0, 1])
        weights = MODEL.coef_ if weights is None else weights
    return comm.gather((weights.tolist(), weights is MODEL.coef_, MODEL.t_))


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)

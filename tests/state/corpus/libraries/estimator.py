import numpy as np

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    from sklearn.linear_model import SGDRegressor

    rng, model = np.random.default_rng(comm.rank), SGDRegressor(random_state=0)
    for _ in comm.steps(STEPS):
        x = rng.normal(size=(20, 3))
        model.partial_fit(x, x @ [1.0, 2.0, 3.0])
        model.coef_[:] = comm.allreduce(model.coef_) / comm.size
    return model.coef_, model.t_


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)

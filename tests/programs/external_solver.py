"""Each epoch runs an external solver, and scores a failed one as NaN. Arguments: the kind of program, and a folder.

The solver of epoch 3 takes long until the file ``go`` exists.
"""

import os
import subprocess
import sys

import numpy as np

import taskgraph as tg

KIND, FOLDER = sys.argv[1:3]
EPOCHS, SAVED = 6, os.path.join(FOLDER, "saved")


def solve(epoch, task=0):
    is_slow = (epoch, task) == (3, 0) and not os.path.exists(os.path.join(FOLDER, "go"))
    command = "echo solving; exec sleep 60" if is_slow else "true"
    if KIND == "raising graph":
        subprocess.run(command, shell=True, check=True)
        return epoch
    return np.nan if os.system(command) else epoch  # it has reaped the solver before any handler runs


class Scores(tg.Task):
    def init(self, framework):
        self.id = framework.task_id
        self.scores = framework.protect("scores", np.zeros(EPOCHS))

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.score)

    def score(self, ins, outs):
        self.scores[self.ctx.epoch] = solve(self.ctx.epoch, self.id)

    def exit(self):
        print("scores", *self.scores, flush=True)


if KIND == "steps":
    scores = np.zeros(EPOCHS)
    for epoch in tg.steps(EPOCHS, checkpoint=SAVED):
        scores[epoch] = solve(epoch)
    print("scores", *scores, flush=True)
else:
    job = tg.Job("scores", num_tasks=2, epochs=EPOCHS, checkpoint=SAVED)
    job.set_task_builder(lambda task_id: Scores())
    sys.exit(job.start())

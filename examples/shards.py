"""Logistic regression on a directory of CSV files of unequal size, with one task per file.

    python shards.py data --sample          # writes six files to try it on
    taskgraph run -n 2 shards.py data       # trains, and logs the loss to loss.csv

Each file has a header and numeric columns, the last of which is the label, 0 or 1. A first job of one epoch finds the
mean and the standard deviation of each column, which all tasks of the second job need in `init`.
"""

import argparse
import sys
import zlib
from pathlib import Path

import numpy as np
from scipy.special import expit

import taskgraph as tg

EPOCHS, RATE, DECAY = 300, 0.5, 0.1


def write_sample(directory):
    from sklearn.datasets import load_breast_cancer

    data = load_breast_cancer()
    table, header = np.column_stack([data.data, data.target]), ",".join([*data.feature_names, "benign"])
    directory.mkdir(parents=True)
    for number, rows in enumerate(np.split(table, [250, 400, 480, 530, 560])):
        np.savetxt(directory / f"part-{number}.csv", rows, "%g", ",", header=header, comments="")


def read(file):
    table = np.loadtxt(file, delimiter=",", skiprows=1, ndmin=2)
    return table[:, :-1], table[:, -1]


class Survey(tg.Task):
    def __init__(self, file):
        self.file = file

    def set_epoch(self, ctx, epoch):
        pass

    def exit(self):
        x, _ = read(self.file)
        return len(x), x.mean(axis=0), x.var(axis=0)


class Learner(tg.Task):
    def __init__(self, file, rows, mean, deviation):
        self.file, self.rows, self.mean, self.deviation = file, rows, mean, deviation

    def init(self, framework):
        x, self.y = read(self.file)  # no snapshot has large constants: a takeover reads the file again
        self.x = np.column_stack([(x - self.mean) / self.deviation, np.ones(len(x))])
        self.w = np.zeros(self.x.shape[1])

    def set_epoch(self, ctx, epoch):
        sums = [ctx.allreduce("gradient"), ctx.allreduce("loss")]
        ctx.compose(self.differentiate, outs=sums)
        ctx.compose(self.descend, ins=sums)

    def differentiate(self, ins, outs):
        z = self.x @ self.w
        outs[0].put(self.x.T @ (expit(z) - self.y))  # sums, not means, so that each row has the same weight
        outs[1].put(np.sum(np.logaddexp(0, z) - self.y * z))

    def descend(self, ins, outs):
        gradient, loss = (channel.get() / self.rows for channel in ins)
        self.w -= RATE * (gradient + DECAY * self.w)
        if self.ctx.task_id == 0:
            self.ctx.log(loss=loss)

    def exit(self):
        return self.w


def run(name, files, build, **options):
    job = tg.Job(name, len(files), weights=[file.stat().st_size for file in files], **options)
    job.set_task_builder(lambda task_id: build(files[task_id]))
    if status := job.start():
        sys.exit(status)
    return job


def train(files):
    counts, means, variances = map(np.array, zip(*run("survey", files, Survey, epochs=1).results, strict=True))
    mean = np.average(means, axis=0, weights=counts)
    deviation = np.sqrt(np.average(variances + (means - mean) ** 2, axis=0, weights=counts))
    deviation[deviation == 0] = 1
    rows = counts.sum()
    job = run("shards", files, lambda file: Learner(file, rows, mean, deviation), epochs=EPOCHS, log="loss.csv")
    if job.is_main:
        print(f"shards: {rows} rows in {len(files)} files; checksum {zlib.crc32(job.results[0].data):08x}")


parser = argparse.ArgumentParser(description="Train on a directory of CSV files.")
parser.add_argument("directory", type=Path)
parser.add_argument("--sample", action="store_true", help="create the directory with sample files, and exit")
arguments = parser.parse_args()
if arguments.sample:
    write_sample(arguments.directory)
else:
    train(sorted(arguments.directory.glob("*.csv")) or parser.error(f"{arguments.directory} has no .csv files"))

"""Run the examples, and draw what they compute into ``docs/images/``."""

from __future__ import annotations

import contextlib
import io
import re
import runpy
import subprocess
import sys
import tempfile
from collections.abc import Callable
from typing import Any

import numpy as np
from matplotlib.figure import Figure
from pictures import ROOT, save

EXAMPLES = ROOT / "examples"


def variables_of(name: str) -> dict[str, Any]:
    """Run an example with all its tasks in this process. Return the variables that it ends with."""
    return runpy.run_path(str(EXAMPLES / "run" / f"{name}.py"), run_name="__main__")


def launch(*arguments: object) -> str:
    """Run ``taskgraph run`` on two ranks. Return what the program prints."""
    command = [sys.executable, "-m", "taskgraph", "run", "-n", "2", *map(str, arguments)]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=600).stdout


def show_digits(figure: Figure, rows: dict[str, Any], **style: Any) -> None:
    """Draw rows of ten images of 8 x 8 points."""
    for axes, (label, images) in zip(figure.subplots(len(rows), 10, squeeze=False), rows.items(), strict=True):
        axes[0].set_ylabel(label)
        for one, image in zip(axes, images, strict=False):
            one.imshow(np.reshape(image, (8, 8)), **({"cmap": "gray_r", "vmin": 0, "vmax": 16} | style))
            one.set(xticks=[], yticks=[])


def heat(figure: Figure) -> None:
    found = variables_of("heat")
    fields = {"at the start": found["wall"](), f"after {found['STEPS']} steps": found["u"]}
    for axes, (title, field) in zip(figure.subplots(1, 2), fields.items(), strict=True):
        figure.colorbar(axes.imshow(field, cmap="inferno"))
        axes.set(title=title, xticks=[], yticks=[])


def digits(figure: Figure) -> None:
    weights = variables_of("digits")["weights"]
    largest = np.abs(weights).max()
    show_digits(figure, {"weights": weights.T}, cmap="RdBu_r", vmin=-largest, vmax=largest)


def kmeans(figure: Figure) -> None:
    show_digits(figure, {"centers": variables_of("kmeans")["centers"]})


def als(figure: Figure) -> None:
    found = variables_of("als")
    show_digits(figure, {"image": found["IMAGES"], f"rank {found['RANK']}": np.vstack(found["parts"])})


def wordcount(figure: Figure) -> None:
    axes = figure.subplots()
    axes.bar(*zip(*variables_of("wordcount")["counts"].most_common(14), strict=True))
    axes.set(ylabel="count")


def train(figure: Figure) -> None:
    found = variables_of("train")
    images = found["x_test"][:10]
    show_digits(figure, {"read as": 16 * images.numpy()})
    for axes, digit in zip(figure.axes, found["model"](images).argmax(dim=1).tolist(), strict=True):
        axes.set_xlabel(digit)


def tube(figure: Figure) -> None:
    launch(EXAMPLES / "steps" / "tube.py", EXAMPLES / "steps" / "tube.toml")
    u = np.load("tube.npy")
    for axes, title, values in zip(figure.subplots(1, 3), ("density", "momentum", "energy"), u.T, strict=True):
        axes.plot(np.linspace(0, 1, len(values)), values)
        axes.set(title=title, xlabel="x")


def ddp(figure: Figure) -> None:
    printed = launch("--torch", EXAMPLES / "steps" / "ddp.py")
    columns = np.array(re.findall(r"loss (\S+), accuracy (\S+)", printed), dtype=float).T
    for axes, title, values in zip(figure.subplots(1, 2), ("loss", "accuracy"), columns, strict=True):
        axes.plot(values, marker="o")
        axes.set(title=title, xlabel="epoch")


INCHES_HIGH: dict[Callable[[Figure], None], float] = {
    heat: 2.5,
    digits: 0.9,
    kmeans: 0.9,
    als: 1.6,
    wordcount: 1.8,
    train: 1.1,
    tube: 2.2,
    ddp: 2.2,
}

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(scratch):
        for draw, height in INCHES_HIGH.items():
            figure, png = Figure(figsize=(7.4, height), layout="constrained"), io.BytesIO()
            draw(figure)
            figure.savefig(png, dpi=100)
            save(png.getvalue(), f"{draw.__name__}.png")

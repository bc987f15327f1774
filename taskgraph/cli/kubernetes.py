"""``taskgraph kubernetes``: print the manifest of a job, and be the command of its pods."""

from __future__ import annotations

import math
import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import PurePosixPath
from typing import Any, TypeVar

import click

from taskgraph.cli.driver import DriverCommand
from taskgraph.cli.run import program
from taskgraph.cli.times import Seconds
from taskgraph.config import PREFIX, Config
from taskgraph.errors import TaskgraphError, UsageError
from taskgraph.launch.kubernetes import spelling
from taskgraph.launch.kubernetes.identity import FIELDS
from taskgraph.launch.kubernetes.manifest import VOLUME, Workload, as_yaml, objects
from taskgraph.launch.pod.main import run_pod
from taskgraph.launch.pod.plan import PodPlan
from taskgraph.launch.pods import FAILED
from taskgraph.notices import say

T = TypeVar("T")

_LABEL = r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
_SHORTEST_GRACE_S = 10


class _Program(DriverCommand):
    """The driver may be a module or any program, as for ``taskgraph run``."""

    marks = ("--", "-m")


def _read_by(read: Callable[[str], T]) -> Callable[[click.Context, click.Parameter, Any], Any]:
    """Return a callback that reads the value of an option, or each of its values."""

    def callback(ctx: click.Context, param: click.Parameter, value: str | tuple[str, ...] | None) -> object:
        try:
            return None if value is None else read(value) if isinstance(value, str) else list(map(read, value))
        except UsageError as error:
            raise click.BadParameter(str(error)) from error

    return callback


def _existing(text: str) -> str:
    if len(text) > 253 or not re.fullmatch(rf"{_LABEL}(\.{_LABEL})*", text):
        raise UsageError(f"{text!r} is not a valid Kubernetes name: use only a-z, 0-9, '-' and '.'")
    return text


def _image(text: str) -> str:
    if not re.fullmatch(r"\S+", text):
        raise UsageError(f"{text!r} is not the name of an image: write something like registry.example.com/me/fit:1")
    return text


def _pair(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not equals or not re.fullmatch(r"[A-Za-z0-9_][\w./-]*", name, re.ASCII):
        raise UsageError(f"{text!r} is not an assignment: write NAME=VALUE")
    return name, value


def _count(name: str, default: int | None, text: str, least: int = 1) -> Callable[[T], T]:
    return click.option(name, default=default, show_default=True, type=click.IntRange(least), metavar="N", help=text)  # type: ignore[return-value]


def _option(name: str, metavar: str, read: Callable[[str], object], text: str, **more: Any) -> Callable[[T], T]:
    return click.option(name, metavar=metavar, callback=_read_by(read), help=text, show_default=True, **more)  # type: ignore[return-value]


@click.group()
def kubernetes() -> None:
    """Run jobs on Kubernetes."""


@kubernetes.command(
    cls=_Program,
    options_metavar="--image IMAGE [OPTIONS] DRIVER.PY [ARGUMENTS]",
    epilog="Example: taskgraph kubernetes manifest --image me/fit:1 --pods 4 driver.py | kubectl apply -f -",
)
@_option("--image", "IMAGE", _image, "Image with taskgraph, Open MPI 5, etcd and the driver.", required=True)
@_count("--pods", 2, "Number of pods.")
@_count("--ranks", 1, "Ranks per pod.")
@_count("--threads", 1, "Threads of numerical libraries in each rank.")
@_option("--cpus", "N", spelling.cpus, "CPUs that each pod requests. Default: one for each thread.")
@_option("--memory", "SIZE", spelling.memory, "Memory per pod, including snapshots, such as 8Gi.")
@_option("--shm-size", "SIZE", spelling.memory, "Size limit of /dev/shm, which holds the snapshots. Default: --memory.")
@_count("--gpus", 0, "GPUs per pod.", least=0)
@click.option("--gpu-resource", default="nvidia.com/gpu", show_default=True, help="Name of the cluster's GPU resource.")
@click.option("--torch", is_flag=True, help="Set the environment variables of torchrun.")
@_count("--backups", None, "Copies of each task's state in other pods. Default: 1.", least=0)
@_option("--volume", "CLAIM", _existing, f"ReadWriteMany claim for checkpoints, mounted at {VOLUME}.")
@click.option("--checkpoint", metavar="URL", help="Where checkpoints go: a URL, or a directory of the volume.")
@_option("--queue", "NAME", _existing, "Kueue LocalQueue that admits the job.")
@click.option(
    "--grace",
    type=Seconds(_SHORTEST_GRACE_S, 86400),
    default="120s",
    show_default=True,
    help="Time that a pod gets to write a checkpoint and exit.",
)
@click.option(
    "--patience",
    type=Seconds(0, math.inf),
    help="How long to wait for a missing pod before shrinking. Default: 0; with GPUs 'forever'.",
)
@click.option(
    "--hang-timeout", metavar="TIME", type=Seconds(), help="Relaunch the job if no step ends within this time."
)
@click.option("--name", help="Name of the Job, and of its checkpoints. Default: the driver's name.")
@_option("--namespace", "NAME", _existing, "Namespace. Default: kubectl's current namespace.")
@_option("--env", "NAME=VALUE", _pair, "Variable for all ranks. May be repeated.", multiple=True)
@_option("--env-from-secret", "NAME", _existing, "Secret whose entries become variables.", multiple=True)
@_option("--node-selector", "LABEL=VALUE", _pair, "Use only nodes with this label.", multiple=True)
@_option("--pull-secret", "NAME", _existing, "Secret for the registry of the image.", multiple=True)
@_option("--service-account", "NAME", _existing, "Service account of the pods.")
@_count("--user", 1000, "User and group id that the pods run as.")
@click.pass_context
def manifest(ctx: click.Context, /, **given: Any) -> None:
    """Print the manifest of a job: an Indexed Job, its Service, Secret and NetworkPolicy.

    The driver is a path in the image. The output contains a private key.
    """
    words: Sequence[str] = ctx.obj
    if not [word for word in words if word not in _Program.marks]:
        raise click.UsageError("no driver: specify a Python file in the image, or write a command after a double dash")
    name = spelling.object_name(given["name"] or _driver_name(words))
    environ = _environ(name, given)
    if given["queue"] and f"{PREFIX}CHECKPOINT" not in environ:
        say(
            "without --volume, --checkpoint or checkpoint= in the driver, a job that Kueue preempts restarts from the "
            "beginning"
        )
    patience_s = given["patience"] if given["patience"] is not None else math.inf if given["gpus"] else 0
    options = [f"--pods={given['pods']}", f"--ranks={given['ranks']}", f"--grace={math.ceil(given['grace'])}"]
    options += [f"--patience={patience_s:g}"] if patience_s else []
    options += ["--torch"] if given["torch"] else []
    options += [f"--hang-timeout={given['hang_timeout']}"] if given["hang_timeout"] else []
    work = Workload(
        name=name,
        image=given["image"],
        pods=given["pods"],
        command=["taskgraph", "kubernetes", "pod", *options, "python", *words],
        cpus=given["cpus"] or str(given["ranks"] * given["threads"]),
        grace_s=math.ceil(given["grace"]),
        user=given["user"],
        namespace=given["namespace"],
        environ=environ,
        secrets=given["env_from_secret"],
        memory=given["memory"],
        shared_memory=given["shm_size"],
        devices={given["gpu_resource"]: given["gpus"]} if given["gpus"] else {},
        claim=given["volume"],
        queue=given["queue"],
        node_labels=dict(given["node_selector"]),
        pull_secrets=given["pull_secret"],
        service_account=given["service_account"],
    )
    click.echo(as_yaml(objects(work)), nl=False)


def _driver_name(words: Sequence[str]) -> str:
    driver = next((word for word in words if word.endswith(".py")), None) if words[0] not in _Program.marks else None
    return PurePosixPath(driver or next(word for word in words if word not in _Program.marks)).name.removesuffix(".py")


def _environ(name: str, given: Mapping[str, Any]) -> dict[str, str]:
    """Return the variables of the pods. A mistake in an option of taskgraph shows here, not minutes later in a pod."""
    checkpoint = _checkpoint(given["checkpoint"], has_volume=given["volume"] is not None)
    backups = min(1, given["pods"] - 1) if given["backups"] is None else given["backups"]
    environ = {"OMP_NUM_THREADS": str(given["threads"]), "PYTHONUNBUFFERED": "1", f"{PREFIX}BACKUPS": str(backups)}
    environ |= {f"{PREFIX}CHECKPOINT": checkpoint, f"{PREFIX}NAME": name} if checkpoint else {}
    environ |= dict(given["env"])
    if taken := [variable for variable in environ if variable in FIELDS]:
        raise click.UsageError(f"--env {taken[0]}: Kubernetes sets this variable in each pod, so leave it out")
    # The files for etcd are in the pods, and the driver may name the checkpoint.
    here = {variable: value for variable, value in environ.items() if not variable.startswith(f"{PREFIX}ETCD")}
    try:
        Config.from_env(here, name=name, num_tasks=1, checkpoint=VOLUME)
    except UsageError as error:
        raise click.UsageError(str(error)) from error
    return environ


def _checkpoint(place: str | None, *, has_volume: bool) -> str | None:
    if place is None:
        return VOLUME if has_volume else None
    if "://" in place and not place.startswith("file://"):
        return place
    path = PurePosixPath(os.path.normpath(PurePosixPath(VOLUME, place.removeprefix("file://"))))
    if not has_volume or not path.is_relative_to(VOLUME):
        raise click.UsageError(
            f"--checkpoint {place} would be lost with its pod: pass a URL such as s3://bucket/path, or --volume CLAIM "
            f"and a directory within {VOLUME}"
        )
    return str(path)


@kubernetes.command(cls=_Program, hidden=True)
@click.option("--pods", type=click.IntRange(1), required=True)
@click.option("--ranks", type=click.IntRange(1), required=True)
@click.option("--grace", "grace_s", type=float, required=True)
@click.option("--patience", "patience_s", type=float, default=0.0)
@click.option("--hang-timeout", "hang_timeout_s", type=float)
@click.option("--torch", is_flag=True)
@click.pass_context
def pod(ctx: click.Context, /, **given: Any) -> None:
    """Run as one pod of the Job that ``taskgraph kubernetes manifest`` has printed."""
    plan = PodPlan(program=program(ctx.obj), **given)
    try:
        status = run_pod(plan, say)
    except TaskgraphError as error:
        say(str(error))
        status = FAILED
    sys.exit(status)

"""``taskgraph get-etcd``: fetch the etcd executable, which an install from source does not contain."""

from __future__ import annotations

from pathlib import Path

import click

from taskgraph.core.etcd.executable import FetchFailed, provide_etcd


@click.command("get-etcd")
@click.argument("directory", required=False, type=click.Path(file_okay=False, path_type=Path))
def get_etcd(directory: Path | None) -> None:
    """Fetch etcd, which jobs start for themselves, unless it is already installed.

    The executable comes from Debian or Ubuntu with apt-get, or else from conda-forge with micromamba, mamba or conda.
    This needs no root, and starts no service. It goes into this Python environment, or into ~/.local/bin if that is
    read-only. With a DIRECTORY, it is always fetched, and goes there.
    """
    try:
        click.echo(provide_etcd(directory))
    except FetchFailed as error:
        raise click.ClickException(str(error)) from error

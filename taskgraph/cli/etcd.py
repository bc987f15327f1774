"""``taskgraph get-etcd``: fetch the etcd executable, which an install from source does not contain."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import click

from taskgraph.core.etcd import release
from taskgraph.core.etcd.executable import FetchFailed, package_managers, provide_etcd


@click.command("get-etcd")
@click.option(
    "--from",
    "source",
    metavar="URL|ARCHIVE",
    help="Take an official release from this mirror, or from this archive, which needs its SHA256SUMS beside it.",
)
@click.argument("directory", required=False, type=click.Path(file_okay=False, path_type=Path))
def get_etcd(source: str | None, directory: Path | None) -> None:
    """Fetch etcd, which jobs start for themselves, unless it is already installed.

    The executable comes from Debian or Ubuntu with apt-get, or else from conda-forge with micromamba, mamba or conda.
    Otherwise the official release is downloaded over HTTPS, through https_proxy if that is set, and compared with its
    published checksum.

    This needs no root, and starts no service. etcd goes into this Python environment, or into ~/.local/bin if that is
    read-only. With a DIRECTORY it goes there. With a DIRECTORY or --from, it is always fetched.
    """
    sources = {**({} if source else package_managers())}
    sources["release"] = partial(release.from_release, source or release.OFFICIAL)
    try:
        click.echo(provide_etcd(sources, directory, replaces=bool(source)))
    except FetchFailed as error:
        is_of_directory = isinstance(error.__cause__, OSError)
        raise click.ClickException(
            f"{error}" if is_of_directory else f"{error}\n{release.without_internet()}"
        ) from error

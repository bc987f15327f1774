"""Get the executable of an official release of etcd: from the project, from a mirror, or from an archive on disk.

Each release has a file ``SHA256SUMS`` beside its archives. It comes from the same place as they do, so it detects a
damaged archive, and only TLS vouches for the server. That is why nothing is downloaded without TLS.
"""

from __future__ import annotations

import hashlib
import platform
import shutil
import ssl
import tarfile
import urllib.request
import zlib
from http.client import HTTPException
from pathlib import Path, PurePosixPath
from urllib.error import HTTPError, URLError

from taskgraph.core.etcd.executable import FetchFailed

OFFICIAL = "https://github.com/etcd-io/etcd/releases/download"
VERSION = "v3.5.36"
_SUMS = "SHA256SUMS"
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64", "ppc64le": "ppc64le", "s390x": "s390x"}
_SILENCE_S = 60


def from_release(source: str, work: Path) -> Path:
    """Put the etcd of a release into a directory, and return its path.

    Parameters
    ----------
    source
        The path of an archive, or the URL of a directory that has one subdirectory for each version.

    Raises
    ------
    FetchFailed
        A file is missing, or the archive does not match its checksum.
    """
    if "://" not in source:
        archive = Path(source)
    else:
        archive = work / _archive_name()
        for name in (_SUMS, archive.name):
            _download(f"{source.rstrip('/')}/{VERSION}/{name}", work / name)
    _verify(archive)
    return _unpack(archive, work / "etcd")


def without_internet() -> str:
    """Return how to get etcd on a machine that cannot reach the official releases."""
    return (
        "Behind a proxy, set https_proxy. Without internet, pass the URL of a mirror to --from. Or copy "
        f"{_archive_name()} and {_SUMS} from {OFFICIAL.removesuffix('download')}tag/{VERSION} into one directory, and "
        f"run: taskgraph get-etcd --from {_archive_name()}"
    )


def _archive_name() -> str:
    return f"etcd-{VERSION}-linux-{_ARCHITECTURES.get(platform.machine(), platform.machine())}.tar.gz"


class _OnlyHttps(urllib.request.BaseHandler):
    """Refuses each request without TLS, also one that follows a redirect."""

    handler_order = 0

    def default_open(self, request: urllib.request.Request) -> None:
        if request.type != "https":
            raise URLError(f"{request.full_url} does not use HTTPS")


def _download(url: str, target: Path) -> None:
    with target.open("wb") as file:
        try:
            with urllib.request.build_opener(_OnlyHttps).open(url, timeout=_SILENCE_S) as response:
                shutil.copyfileobj(response, file)
        except HTTPError as error:
            error.close()
            raise FetchFailed(f"cannot download {url}: {error}") from error
        except (OSError, HTTPException, ValueError) as error:
            reason = error.reason if isinstance(error, URLError) else error
            is_untrusted = isinstance(reason, ssl.SSLCertVerificationError)
            remedy = ". Set SSL_CERT_FILE to the certificates that your site trusts" if is_untrusted else ""
            raise FetchFailed(f"cannot download {url}: {reason}{remedy}") from error


def _verify(archive: Path) -> None:
    try:
        with archive.open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
        lines = archive.with_name(_SUMS).read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError as error:
        raise FetchFailed(f"cannot read {error.filename}: {error.strerror}") from error
    if [digest] not in (line.split()[:1] for line in lines):
        raise FetchFailed(
            f"{_SUMS} does not list the checksum of {archive.name}, {digest}: the archive is damaged, or belongs to "
            "another release"
        )


def _unpack(archive: Path, target: Path) -> Path:
    try:
        with tarfile.open(archive) as tar:
            for member in tar:
                if member.isfile() and PurePosixPath(member.name).name == "etcd" and (file := tar.extractfile(member)):
                    target.write_bytes(file.read())
                    return target
    except (tarfile.TarError, EOFError, zlib.error) as error:
        raise FetchFailed(f"{archive.name} is not a tar archive: take the one for Linux") from error
    raise FetchFailed(f"{archive.name} has no file named etcd: take the archive of a release, not of the source")

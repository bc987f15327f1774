"""Find the filesystem and the directory that ``checkpoint=`` names.

A text without a scheme is a path on this machine, whatever characters it has. ``~`` and variables such as ``$SCRATCH``
are expanded, since no shell has seen a text in a program.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import Any

from taskgraph.data_classes import dataclass
from taskgraph.errors import CheckpointError, UsageError
from taskgraph.texts import without_login

OBJECT_STORES = frozenset({"s3", "s3a", "gs", "gcs", "az", "abfs", "abfss", "adl", "oss", "oci", "r2"})
_SCHEME = r"[A-Za-z][A-Za-z0-9+._-]*"
_LOCAL = re.compile(r"(?:file|local):(?://)?(?!:)")
_URL = re.compile(rf"(?:{_SCHEME}::)*{_SCHEME}://")
_ONE_SLASH = re.compile(rf"({_SCHEME}):/(?!/)")
_VARIABLE = re.compile(r"//[^/:]*:[^/]*@|\$(?:([A-Za-z_]\w*)|\{([A-Za-z_]\w*)\})")  # a password may contain a "$"


@dataclass(frozen=True, slots=True)
class Place:
    """A directory in a filesystem of fsspec.

    Attributes
    ----------
    of_url, path
        The filesystem of a URL, or None for a plain path; and the directory in it.
    shown
        The place for messages, without a password.
    former
        The directory that fsspec itself makes of the same text, if that is another one: it ends a path at ``::``, and
        expands no variables. Checkpoints of revision 0 lie there (`taskgraph.core.protocol.checkpoints.Manifest`).
    """

    of_url: Any
    path: str
    shown: str
    former: str | None = None

    @property
    def fs(self) -> Any:
        """The filesystem. A job that never writes to its directory does without fsspec."""
        return _or_local(self.of_url)

    @property
    def protocols(self) -> set[str]:
        """The schemes that name the filesystem."""
        names = "file" if self.of_url is None else self.of_url.protocol
        return {names} if isinstance(names, str) else set(names)

    @property
    def is_local(self) -> bool:
        """Whether this is a path of this machine."""
        return "file" in self.protocols

    @property
    def absolute(self) -> str:
        """The place for a process with another working directory, without a password."""
        return self.path if self.is_local else self.shown


def locate(text: str, environ: Mapping[str, str]) -> Place:
    """Return the place that a path or URL names. Nothing is created.

    Raises
    ------
    UsageError
        The text is probably a mistake, and no directory has this very name.
    CheckpointError
        fsspec does not support this kind of filesystem, or the library for it is missing.
    """
    mistake = _mistake(text, environ)
    expanded = text if mistake else _VARIABLE.sub(lambda found: _value(found, environ), text)
    fs, path = _directory(expanded)
    if mistake and not _is_directory(_or_local(fs), path):
        raise UsageError(f"checkpoint={text!r} {mistake}")
    return Place(fs, path.rstrip("/"), without_login(expanded), _former(text, fs, path))


def anchored(text: str, directory: str) -> str:
    """Return a text that names, from anywhere, the place that a path or URL names in a directory."""
    local = _LOCAL.match(text)
    path = text[local.end() :] if local else text
    is_url = not local and (_URL.match(text) or _mistake(text, os.environ))
    if is_url or os.path.isabs(os.path.expanduser(os.path.expandvars(path))):
        return text
    if _VARIABLE.search(directory):  # `locate` would expand it
        return text
    return os.path.join(directory, path)


def _value(found: re.Match[str], environ: Mapping[str, str]) -> str:
    variable = found[1] or found[2]
    return environ[variable] if variable else found[0]


def _mistake(text: str, environ: Mapping[str, str]) -> str | None:
    """Return what is wrong with a text, and what to do; None if it looks right."""
    for found in _VARIABLE.finditer(text):
        variable = found[1] or found[2]
        if variable and not environ.get(variable):
            return f"refers to the variable {variable}, which is not set: set it on all hosts, or write its value"
    scheme = _ONE_SLASH.match(text)
    if scheme and not _LOCAL.match(text) and _is_protocol(scheme[1]):
        return (
            "has only one slash after the scheme, which happens when a URL is converted to a Path: pass a str that "
            f"begins with {scheme[1]}://"
        )
    return None


def _directory(text: str) -> tuple[Any, str]:
    """Return the filesystem, or None for the local one, and the path of a text without variables."""
    local = _LOCAL.match(text)
    if local or not _URL.match(text):
        path = os.path.expanduser(text[local.end() if local else 0 :])
        return None, os.path.join(os.getcwd(), path.removeprefix("./"))
    first, colons, rest = text.partition("::")
    is_chain = "://" not in first or any("://" in part or _is_protocol(part) for part in rest.split("::"))
    if not is_chain and first.count("/") > 2:  # the colons belong to a name, and not to an address of IPv6
        fs, path = _of_fsspec(first)
        return fs, path + colons + rest
    return _of_fsspec(text)


def _former(text: str, fs: Any, path: str) -> str | None:
    if "::" not in text and "$" not in text:
        return None
    try:
        other, former = _of_fsspec(text)
    except CheckpointError:
        return None
    is_same_kind = type(_or_local(fs)) in (type(other), type(vars(other).get("fs")))  # a cache has it in `fs`
    return former.rstrip("/") if is_same_kind and former.rstrip("/") != path.rstrip("/") else None


def _or_local(fs: Any) -> Any:
    return _of_fsspec("/")[0] if fs is None else fs


def _is_directory(fs: Any, path: str) -> bool:
    try:
        return bool(fs.isdir(path))
    except Exception:  # each filesystem has errors of its own
        return False


def _is_protocol(word: str) -> bool:
    import fsspec

    return word in fsspec.available_protocols() or word in fsspec.registry


def _of_fsspec(url: str) -> tuple[Any, str]:
    from fsspec.core import url_to_fs  # the import takes 0.1 s, and jobs without checkpoints do not need it

    # A listing that another thread has just cached may lack a new file. Other filesystems may reject this option.
    options = {"use_listings_cache": False} if url.partition("://")[0] in OBJECT_STORES else {}
    try:
        fs, path = url_to_fs(url, **options)
    except Exception as error:
        raise CheckpointError(f"fsspec cannot use the URL checkpoint={url!r}: {error}") from None
    return fs, str(path)

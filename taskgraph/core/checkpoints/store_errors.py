"""Tell what an error of a filesystem means. Each library of fsspec has errors of its own.

Only `FileNotFoundError` says that a file is missing. fsspec's ``exists``, ``isfile`` and ``isdir`` return False after
any error, as do those of `os.path`, so nothing may be deleted, overwritten or started afresh on their word.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus

from taskgraph.errors import CheckpointError, CheckpointUnavailable, TaskgraphError

_LASTING = (PermissionError, NotADirectoryError, IsADirectoryError, FileExistsError, FileNotFoundError, RecursionError)
_LASTING_NUMBERS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.ENAMETOOLONG, errno.ELOOP})
_LASTING_STATUSES = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND)


@contextmanager
def converted_errors(url: str, doing: str) -> Iterator[None]:
    """Convert any exception of a filesystem to a CheckpointError, or to `CheckpointUnavailable` if it may pass."""
    try:
        yield
    except TaskgraphError:
        raise
    except Exception as error:
        kind = CheckpointError if is_lasting(error) else CheckpointUnavailable
        raise kind(f"{url}: cannot {doing}: {type(error).__name__}: {error}") from error


def is_lasting(error: Exception) -> bool:
    """Return whether an error does not pass unless a person does something."""
    number = error.errno if isinstance(error, OSError) else None
    return isinstance(error, _LASTING) or number in _LASTING_NUMBERS or _status(error) in _LASTING_STATUSES


def lacks_bucket(error: Exception) -> bool:
    """Return whether the write of an object has failed because its bucket or container does not exist."""
    return isinstance(error, FileNotFoundError) or _status(error) == HTTPStatus.NOT_FOUND


def lacks_conditions(error: Exception) -> bool:
    """Return whether a conditional write has failed because the store or its library has no such writes."""
    if isinstance(error, OSError):
        return error.errno == errno.ENOSYS  # s3fs makes this of the status 501
    is_old_botocore = type(error).__name__ == "ParamValidationError"
    is_unknown = is_old_botocore or isinstance(error, TypeError | NotImplementedError)
    return is_unknown or _status(error) == HTTPStatus.NOT_IMPLEMENTED


def _status(error: Exception) -> object:
    """Return the HTTP status of an error that gcsfs or adlfs has not converted to one of Python's kinds."""
    if type(error) is OSError and str(error).startswith("Forbidden"):
        return HTTPStatus.FORBIDDEN
    return getattr(error, "status_code", None) or getattr(error, "code", None)

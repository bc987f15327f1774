"""Endpoints and credentials of an etcd, as a value that a rank can pass to another process."""

from __future__ import annotations

import json
from dataclasses import field, replace
from pathlib import Path

from taskgraph.config import Config
from taskgraph.core.protocol import typed_json
from taskgraph.core.protocol.crowds import operation_s
from taskgraph.data_classes import dataclass
from taskgraph.errors import UsageError


@dataclass(frozen=True, slots=True, kw_only=True)
class EtcdAccess:
    """Endpoints and credentials of one etcd.

    The JSON form contains the password and the key in plain text. Pass it through a pipe or a file of mode 0600, never
    on a command line.
    """

    endpoints: tuple[str, ...]
    """At least one ``host:port``; or ``unix:/PATH`` for the job's own etcd on this machine."""
    user: str | None = None
    password: str | None = field(default=None, repr=False)
    ca: str | None = field(default=None, repr=False)
    """Certificate authority as PEM text. It is not a path, because the receiver may run on another machine."""
    cert: str | None = field(default=None, repr=False)
    """Client certificate, PEM text."""
    key: str | None = field(default=None, repr=False)
    """Private key of the client certificate, PEM text."""
    timeout_s: float = 10.0
    """Time limit of one operation in seconds, including all retries and endpoints."""
    attempt_s: float = 2.0
    """How long to wait for an answer before the next endpoint is tried, in seconds."""

    @classmethod
    def of_config(cls, config: Config) -> EtcdAccess:
        """Build the access from the options, and read the files that they name.

        Raises
        ------
        UsageError
            A file does not contain PEM text.
        """
        return cls(
            endpoints=config.etcd,
            user=config.etcd_user,
            password=config.password(),
            ca=_pem("etcd_ca", config.etcd_ca),
            cert=_pem("etcd_cert", config.etcd_cert),
            key=_pem("etcd_key", config.etcd_key),
            timeout_s=config.etcd_timeout_s,
        )

    def within(self, timeout_s: float) -> EtcdAccess:
        """Return the same access with another time limit for each operation."""
        return replace(self, timeout_s=timeout_s)

    def for_sidecar(self, ranks: int, lease_s: float) -> EtcdAccess:
        """Return the same access with the time limits of a sidecar in a job of `ranks` ranks."""
        limit_s = operation_s(ranks, lease_s)
        return replace(self, timeout_s=limit_s, attempt_s=limit_s)

    def encode(self) -> str:
        """Return the access as JSON, with the secrets in plain text."""
        return typed_json.dumps(self).decode()

    @classmethod
    def decode(cls, text: str) -> EtcdAccess:
        """Read what `encode` wrote."""
        return typed_json.convert(cls, json.loads(text))  # an error of `loads` would show the password


def _pem(option: str, path: str | None) -> str | None:
    if path is None:
        return None
    data = Path(path).read_bytes()
    if b"-----BEGIN " not in data:
        raise UsageError(f"{option}={path!r} contains no PEM text, which begins with -----BEGIN")
    return data.decode()

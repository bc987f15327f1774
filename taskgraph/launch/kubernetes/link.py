"""A connection between two pods of a job: lines of text over TLS, where both ends prove that they have the Secret."""

from __future__ import annotations

import socket
import ssl
from pathlib import Path

CREDENTIALS = ("ca.crt", "tls.crt", "tls.key")
"""The files of the Secret."""
_CONNECT_S = 5.0
_LONGEST = 1 << 24


class Link:
    """One end of a connection. Its methods raise OSError if the other end is gone, or lacks the Secret."""

    def __init__(self, connection: ssl.SSLSocket) -> None:
        self._connection = connection
        self._received = b""

    @classmethod
    def dial(cls, address: str, port: int, secret: Path) -> Link:
        """Connect to an agent."""
        with socket.create_connection((address, port), _CONNECT_S) as plain:
            return cls(_context(ssl.PROTOCOL_TLS_CLIENT, secret).wrap_socket(plain))

    @classmethod
    def accept(cls, plain: socket.socket, secret: Path) -> Link:
        """Take over a connection that a server has accepted."""
        with plain:
            plain.settimeout(_CONNECT_S)
            return cls(_context(ssl.PROTOCOL_TLS_SERVER, secret).wrap_socket(plain, server_side=True))

    def send(self, line: str) -> None:
        """Send a text without line breaks."""
        self._connection.settimeout(_CONNECT_S)
        self._connection.sendall(f"{line}\n".encode())

    def receive(self, timeout_s: float) -> str:
        """Return the next line. After a TimeoutError the link can still be used."""
        self._connection.settimeout(timeout_s)
        while b"\n" not in self._received:
            more = self._connection.recv(1 << 16)
            if not more or len(self._received) > _LONGEST:
                raise ConnectionError("the other pod has closed the connection")
            self._received += more
        line, _, self._received = self._received.partition(b"\n")
        return line.decode()

    def close(self) -> None:
        """End the connection."""
        self._connection.close()


def check_credentials(secret: Path) -> None:
    """Raise OSError if the files of the Secret cannot be used."""
    _context(ssl.PROTOCOL_TLS_SERVER, secret)


def _context(side: ssl._SSLMethod, secret: Path) -> ssl.SSLContext:
    """Read the Secret anew each time: if the manifest is applied again, Kubernetes changes it under running pods."""
    authority, certificate, key = (secret / name for name in CREDENTIALS)
    context = ssl.SSLContext(side)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # the authority has signed one certificate, and its key is gone
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(authority)
    context.load_cert_chain(certificate, key)
    return context

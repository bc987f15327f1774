"""An S3 on loopback: moto, behind a front that is slow, fails, or refuses, as a test tells it."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from typing import NamedTuple
from urllib.parse import parse_qs

from moto.server import create_backend_app
from werkzeug.serving import make_server


class Request(NamedTuple):
    method: str
    bucket: str
    key: str
    query: dict[str, list[str]]
    is_conditional: bool


LOST_ANSWER = "InternalError"
"""With this error, the request takes effect all the same."""
_STATUS = {
    "SlowDown": "503 Slow Down",
    "AccessDenied": "403 Forbidden",
    "ConditionalRequestConflict": "409 Conflict",
    "NotImplemented": "501 Not Implemented",
    LOST_ANSWER: "500 Internal Server Error",
}


class LoopbackS3:
    """Serves until `close`. `refuses` returns the error with which a request is answered, or None."""

    def __init__(self) -> None:
        logging.getLogger("werkzeug").setLevel(logging.ERROR)
        self.latency_s = 0.0
        self.refuses: Callable[[Request], str | None] = lambda request: None
        self.seen: list[Request] = []
        self._moto = create_backend_app("s3")
        self._server = make_server("127.0.0.1", 0, self._answer, threaded=True)
        self._thread = threading.Thread(target=self._server.serve_forever, daemon=True)
        self._thread.start()

    @property
    def environ(self) -> dict[str, str]:
        """The variables that lead a client here, and nowhere else. It repeats few requests by itself."""
        return {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self._server.port}",
            "AWS_ACCESS_KEY_ID": "test",
            "AWS_SECRET_ACCESS_KEY": "test",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_MAX_ATTEMPTS": "1",
            "no_proxy": "127.0.0.1",
        }

    def _answer(self, environ, start_response):
        bucket, _, key = environ["PATH_INFO"].lstrip("/").partition("/")
        query = parse_qs(environ["QUERY_STRING"], True)
        request = Request(environ["REQUEST_METHOD"], bucket, key, query, "HTTP_IF_NONE_MATCH" in environ)
        self.seen.append(request)
        time.sleep(self.latency_s)
        if error := self.refuses(request):
            if error == LOST_ANSWER:
                list(self._moto(environ, lambda *_: None))
            start_response(_STATUS[error], [("Content-Type", "application/xml")])
            body = f"<Error><Code>{error}</Code><Message>{error}</Message></Error>"
            return [b"" if request.method == "HEAD" else body.encode()]
        return self._moto(environ, start_response)

    def close(self) -> None:
        self._server.shutdown()
        self._thread.join(30)

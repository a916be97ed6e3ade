"""Access control for all routes: rejects cross-site requests, and requests without the token or the password."""

import base64
import secrets
from collections.abc import Mapping
from dataclasses import dataclass

from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from medvid_deploy.serve.calls import ERROR_HEADERS, make_error_response
from medvid_standard.hosting import build_security_headers, find_rejection_reason

_API_PREFIX = "/api/"
_ALLOWED_CONTENT_SOURCES = "data: 'unsafe-inline'"


@dataclass(frozen=True)
class Guard:
    """An ASGI application that authenticates each request, and dispatches it to the page or the API.

    Attributes:
        page: the application for browsers.
        api: the application for programs, under ``/api/``.
        loopback: whether only this machine is served.
        password: what visitors must know (HTTP Basic); empty for none.
        token: what every path must begin with, as in ``/TOKEN/api/v1/model``; empty for none.
    """

    page: ASGIApp
    api: ASGIApp
    loopback: bool
    password: str
    token: str = ""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Refuse a request, or pass it on."""
        if scope["type"] == "lifespan":
            await self.page(scope, receive, send)
            return
        request = Request(scope, receive)
        path = scope["path"]
        if self.token:
            path = path.removeprefix(f"/{self.token}") or "/"

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [
                    *message["headers"],
                    *build_security_headers(_ALLOWED_CONTENT_SOURCES, private=True),
                ]
            await send(message)

        refusal = self._find_refusal(scope["path"], request.headers)
        if not refusal:
            handler = self.api if _API_PREFIX in path else self.page
        elif _API_PREFIX in path:
            handler = await make_error_response(request, *refusal)
        else:
            status, message = refusal
            handler = PlainTextResponse(message, status, ERROR_HEADERS.get(status))
        await handler({**scope, "path": path}, receive, send_with_headers)

    def _find_refusal(self, path: str, headers: Mapping[str, str]) -> tuple[int, str] | None:
        """Return the HTTP status and message with which to refuse a request; None if it is allowed."""
        if reason := find_rejection_reason(path, headers, self.token, self.loopback):
            return 403, reason
        if self.password and not secrets.compare_digest(_read_basic_auth_password(headers), self.password.encode()):
            return 401, "This page needs its password."
        return None


def _read_basic_auth_password(headers: Mapping[str, str]) -> bytes:
    try:
        return base64.b64decode(headers.get("authorization", "").removeprefix("Basic ")).partition(b":")[2]
    except ValueError:
        return b""

"""Stands in front of all routes, and refuses other sites and whoever lacks the token or the password."""

import base64
import secrets
from collections.abc import Mapping
from dataclasses import dataclass

from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from medvid_deploy.serve.calls import ERROR_HEADERS, refuse
from medvid_standard.hosting import protective_headers, stranger

_API = "/api/"
_SOURCES = "data: 'unsafe-inline'"


@dataclass(frozen=True)
class Guard:
    """An ASGI application around two others.

    Attributes:
        page: answers browsers.
        api: answers programs, under ``/api/``.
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
        path = (scope["path"].removeprefix(f"/{self.token}") or "/") if self.token else scope["path"]

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [*message["headers"], *protective_headers(_SOURCES, private=True)]
            await send(message)

        refusal = self._stranger(scope["path"], request.headers)
        if not refusal:
            answer = self.api if _API in path else self.page
        elif _API in path:
            answer = await refuse(request, *refusal)
        else:
            status, sentence = refusal
            answer = PlainTextResponse(sentence, status, ERROR_HEADERS.get(status))
        await answer({**scope, "path": path}, receive, send_with_headers)

    def _stranger(self, path: str, headers: Mapping[str, str]) -> tuple[int, str] | None:
        """Refuse other sites that are open in the user's browser, and whoever lacks the token or the password."""
        if reason := stranger(path, headers, self.token, self.loopback):
            return 403, reason
        if self.password and not secrets.compare_digest(_password(headers), self.password.encode()):
            return 401, "This page needs its password."
        return None


def _password(headers: Mapping[str, str]) -> bytes:
    try:
        return base64.b64decode(headers.get("authorization", "").removeprefix("Basic ")).partition(b":")[2]
    except ValueError:
        return b""

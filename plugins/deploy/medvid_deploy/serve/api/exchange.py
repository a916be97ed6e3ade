"""One request and its response, in ASGI. Neither is held in memory, and neither may stall."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import msgspec

from medvid_deploy.serve import workspace
from medvid_deploy.serve.api import schema
from medvid_deploy.serve.api.openapi import JSON, METHODS
from medvid_deploy.serve.uploads import Message, Receive, Send

_CHUNK = 2**18
_LINGER_S = 10.0
"""For how long a refused body is read and dropped: many clients read no answer until they have sent all of it."""


class RefusedError(Exception):
    """A request that gets an HTTP status and a sentence in place of an answer."""

    def __init__(self, status: int, sentence: str) -> None:
        super().__init__(sentence)
        self.status = status


class Exchange:
    """A request, and the way to answer it.

    Attributes:
        headers: of the request, by their names in lower case.
    """

    def __init__(self, scope: Message, receive: Receive, send: Send) -> None:
        self.method, self.path, self.query = scope["method"], scope["path"], scope.get("query_string", b"")
        self.headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in scope["headers"]}
        self._receive, self._send, self._arriving, self._begun = receive, send, True, False

    async def body(self) -> AsyncIterator[bytes]:
        """Yield what is left of the body. RefusedError: it stalls, or the caller hangs up."""
        while self._arriving:
            self._arriving = False
            try:
                message = await asyncio.wait_for(self._receive(), workspace.ABANDONED_S)
            except TimeoutError:
                raise RefusedError(408, "The upload has stalled. Send the clip again.") from None
            if message.get("type") == "http.disconnect":
                raise RefusedError(400, "The upload was broken off. Send the clip again.")
            self._arriving = bool(message.get("more_body"))
            yield message.get("body", b"")

    async def hung_up(self) -> None:
        """Return when the caller has left; call it once the body has arrived."""
        while (await self._receive()).get("type") != "http.disconnect":
            pass

    async def send_json(self, content: object, status: int = 200, **headers: str) -> None:
        """Answer with a short text."""
        text = msgspec.json.encode(content) + b"\n"
        await self._begin(status, JSON, len(text), **headers)
        await self._write(text)
        with suppress(TimeoutError, RefusedError):
            async with asyncio.timeout(_LINGER_S):
                async for _ in self.body():
                    pass
        await self._write(b"", more=False)

    async def send_file(self, file: Path, kind: str) -> None:
        """Answer with a file; a caller who stops reading is given up."""
        await self._begin(200, kind, file.stat().st_size)
        with file.open("rb") as content, suppress(TimeoutError):
            while chunk := content.read(_CHUNK):
                await asyncio.wait_for(self._write(chunk), workspace.ABANDONED_S)
            await asyncio.wait_for(self._write(b"", more=False), workspace.ABANDONED_S)

    async def refuse(self, status: int, sentence: str) -> None:
        """Answer with an error, unless another answer has begun."""
        headers = {
            401: {"www-authenticate": 'Basic realm="medvid", charset="UTF-8"'},
            405: {"allow": METHODS.get(self.path, "")},
            408: {"connection": "close"},
            503: {"retry-after": "10"},
        }
        if not self._begun:
            await self.send_json(schema.Error(sentence), status, **headers.get(status, {}))

    async def _begin(self, status: int, kind: str, length: int, **headers: str) -> None:
        self._begun = True
        headers |= {"content-type": kind, "content-length": str(length)}
        headers |= {"cache-control": "no-store", "x-content-type-options": "nosniff"}
        pairs = [(name.encode(), value.encode()) for name, value in headers.items()]
        await self._send({"type": "http.response.start", "status": status, "headers": pairs})

    async def _write(self, chunk: bytes, more: bool = True) -> None:
        await self._send({"type": "http.response.body", "body": chunk, "more_body": more})

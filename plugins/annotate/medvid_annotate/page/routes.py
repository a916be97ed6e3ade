"""The HTTP routes of the annotation page. They refer to videos and frames by index, and never to a file."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from importlib.resources import files
from typing import Any

import msgspec
from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.datastructures import Headers
from starlette.requests import ClientDisconnect, Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Mount, Route
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from medvid_annotate.page.editor import Editor
from medvid_annotate.page.edits import Edit
from medvid_annotate.page.worker import describe_error
from medvid_standard.hosting import build_security_headers, find_rejection_reason

MAX_REQUEST_BYTES = 2**25
"""The size limit of a request; the run lengths of a ragged mask on a large frame take a few megabytes."""

_MEDIA_TYPES = {"html": "text/html", "css": "text/css", "js": "text/javascript"}


class _BrowserTab(msgspec.Struct):
    """Which browser tab sends a request, and the index of the video that it shows."""

    tab: str = ""
    video: int = 0


class _ClassChange(msgspec.Struct):
    """A request about a class: its new name, and the revision of the project that the tab last saw."""

    name: str = ""
    revision: int | None = None


def create_app(editor: Editor, token: str) -> ASGIApp:
    """Return the page as an ASGI application, which is served under ``/TOKEN/`` only."""

    def rename_class(change: _ClassChange, label: int) -> None:
        editor.rename_class(change.name, label, change.revision)

    def delete_class(change: _ClassChange, label: int) -> dict[str, Any]:
        return editor.delete_class(label, change.revision)

    frame = "/api/videos/{video:int}/frames/{frame:int}"
    routes = [
        *(
            _make_static_route(file.name, file.read_bytes())
            for file in (files(__package__) / "static").iterdir()
            if file.is_file()
        ),
        _make_route("GET", "/api/state", lambda view: editor.state(view.tab, view.video), _BrowserTab),
        _make_route("GET", "/api/videos/{video:int}", editor.video),
        _make_route("GET", frame, editor.frame),
        _make_route("GET", f"{frame}/image", editor.image),
        _make_route("POST", frame, editor.edit, Edit),
        _make_route("POST", f"{frame}/segment", editor.segment),
        _make_route("POST", "/api/classes", lambda change: editor.add_class(change.name), _ClassChange),
        _make_route("POST", "/api/classes/{label:int}", rename_class, _ClassChange),
        _make_route("POST", "/api/classes/{label:int}/delete", delete_class, _ClassChange),
        _make_route("POST", "/api/undo", lambda view: editor.undo_or_redo(view.tab, is_undo=True), _BrowserTab),
        _make_route("POST", "/api/redo", lambda view: editor.undo_or_redo(view.tab, is_undo=False), _BrowserTab),
        _make_route("POST", "/api/videos/{video:int}/follow", editor.follow),
        _make_route("POST", "/api/videos/{video:int}/discard", editor.discard_proposal),
        _make_route("POST", "/api/stop", editor.propagation_worker.stop),
        _make_route("POST", "/api/save", editor.save),
    ]
    return _Guard(Starlette(routes=[Mount(f"/{token}", routes=routes)]), token)


def _make_static_route(name: str, content: bytes) -> Route:
    media_type = _MEDIA_TYPES.get(name.rpartition(".")[2])  # the registry of Windows may call JavaScript plain text
    return Route("/" if name == "index.html" else f"/{name}", lambda _: Response(content, media_type=media_type))


def _make_route(
    method: str, path: str, handler: Callable[..., Any], request_type: type[msgspec.Struct] | None = None
) -> Route:
    """Return a route that calls ``handler`` in a thread, with the validated query or body and the path's parameters."""

    async def endpoint(request: Request) -> Response:
        try:
            if request_type is None:
                arguments = []
            elif method == "GET":
                arguments = [msgspec.convert(dict(request.query_params), request_type, strict=False)]
            else:
                arguments = [msgspec.json.decode(await request.body(), type=request_type)]
        except (msgspec.DecodeError, RecursionError, ClientDisconnect) as error:
            return PlainTextResponse(f"The request cannot be understood: {error}. Reload the page.", 400)
        try:
            result = await run_in_threadpool(handler, *arguments, **request.path_params)
        except Exception as error:
            return PlainTextResponse(describe_error(error), 422)
        if isinstance(result, bytes):
            return Response(result, media_type="image/png")
        return Response(msgspec.json.encode(result), media_type="application/json")

    return Route(path, endpoint, methods=[method])


@dataclass(frozen=True)
class _Guard:
    """Rejects cross-site requests and those without the token, and keeps all responses out of the browser's cache."""

    app: ASGIApp
    token: str

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [*message["headers"], *build_security_headers("data:", private=True)]
            await send(message)

        refusal = self._find_refusal(scope["path"], Headers(scope=scope)) if scope["type"] == "http" else None
        app: Callable[..., Awaitable[None]] = refusal or self.app
        await app(scope, receive, send_with_headers)

    def _find_refusal(self, path: str, headers: Headers) -> Response | None:
        if reason := find_rejection_reason(path, headers, self.token):
            return PlainTextResponse(reason, 403)
        if "transfer-encoding" in headers or int(headers.get("content-length", 0)) > MAX_REQUEST_BYTES:
            return PlainTextResponse("The request is too long, or does not state its length.", 413)
        return None

"""Read the clip and the prompts of a request to the HTTP API.

The body is either the clip's file itself, or a multipart form with the parts ``clip`` and, optionally, ``prompts``::

    [{"frame": 0, "points": [[120, 80]]}]

File names may identify patients, so only the file's extension is kept, and no error message repeats a name.
"""

import asyncio
import shutil
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Any

from fastapi import HTTPException, Request
from starlette.datastructures import UploadFile
from starlette.formparsers import MultiPartException, MultiPartParser
from starlette.requests import ClientDisconnect

from medvid_core.io.json import parse_json
from medvid_deploy.serve import workspace
from medvid_deploy.serve.clips import get_clip_suffix
from medvid_deploy.serve.limits import Limits

JSON = "application/json"
FORM = "multipart/form-data"
UPLOAD_ADVICE = "Send the file itself as the body, or as the part clip of a form."
_MAX_PROMPT_BYTES = 10**6
_MAX_FORM_OVERHEAD_BYTES = 2**16
"""The allowance for a multipart form's boundaries and headers."""


async def receive_clip(request: Request, upload: Path, limits: Limits) -> tuple[str, bytes]:
    """Write the uploaded clip to ``upload``. Return its file extension and the prompts; both are empty without a form.

    Raises:
        HTTPException: the request is malformed, too long, or does not arrive.
    """
    headers = request.headers
    content_type = headers.get("content-type", "").partition(";")[0].strip().lower()
    if not headers.get("content-length", "").isdecimal() or "transfer-encoding" in headers:
        raise HTTPException(411, f"The request must state its length. {UPLOAD_ADVICE}")
    if int(headers["content-length"]) > limits.bytes + (
        _MAX_PROMPT_BYTES + _MAX_FORM_OVERHEAD_BYTES if content_type == FORM else 0
    ):
        raise HTTPException(413, limits.too_large)
    if content_type == JSON or headers.get("content-encoding", "identity") != "identity":
        raise HTTPException(
            415, f"The body must be neither JSON nor encoded, and no address or path is read. {UPLOAD_ADVICE}"
        )
    ending_and_prompts = ("", b"")
    if content_type == FORM:
        ending_and_prompts = await _receive_form(request, upload)
    else:
        with upload.open("wb") as file:
            async for chunk in _stream_body(request):
                file.write(chunk)
    if upload.stat().st_size > limits.bytes:
        raise HTTPException(413, limits.too_large)
    if not upload.stat().st_size:
        raise HTTPException(400, f"The request holds no clip. {UPLOAD_ADVICE}")
    return ending_and_prompts


async def _stream_body(request: Request, terminator: bytes = b"") -> AsyncGenerator[bytes]:
    """Yield the body in chunks. Raise an HTTPException if it stalls, or does not end with ``terminator``."""
    chunks = request.stream()
    tail = b""
    try:
        while chunk := await asyncio.wait_for(anext(chunks, b""), workspace.ABANDONED_S):
            tail = (tail + chunk)[-16:]
            yield chunk
    except TimeoutError:
        raise HTTPException(408, "The upload has stalled. Send the clip again.") from None
    except ClientDisconnect:
        raise HTTPException(400, "The upload was broken off. Send the clip again.") from None
    if not tail.rstrip().endswith(terminator):
        raise HTTPException(400, f"The form is malformed or incomplete. {UPLOAD_ADVICE}")


class _FormParser(MultiPartParser):
    """A multipart parser that reports an oversized text field (413) differently from a malformed form (400)."""

    def on_part_data(self, data: bytes, start: int, end: int) -> None:
        try:
            super().on_part_data(data, start, end)
        except MultiPartException:
            advice = "Prompt fewer frames, and send the clip with a file name."
            raise HTTPException(413, f"A part of text has more than {_MAX_PROMPT_BYTES:,} bytes. {advice}") from None


async def _receive_form(request: Request, upload: Path) -> tuple[str, bytes]:
    """Like `receive_clip`, for a multipart form.

    Starlette spools a large part to a temporary file, which is removed when the request or the process ends.
    """
    # Starlette would silently drop an unfinished part. A complete form ends with "--", so that is checked.
    body = _stream_body(request, terminator=b"--")
    try:
        form = await _FormParser(
            request.headers, body, max_files=2, max_fields=2, max_part_size=_MAX_PROMPT_BYTES
        ).parse()
    except MultiPartException, ValueError:
        raise HTTPException(400, f"The form is malformed. {UPLOAD_ADVICE}") from None
    try:
        if len(form) < len(form.multi_items()) or set(form) - {"clip", "prompts"}:
            raise HTTPException(400, "A form has one part named clip, and at most one named prompts.")
        part = form.get("prompts", "")
        prompts = part.encode() if isinstance(part, str) else await part.read(_MAX_PROMPT_BYTES + 1)
        if len(prompts) > _MAX_PROMPT_BYTES:
            raise HTTPException(413, f"The prompts have more than {_MAX_PROMPT_BYTES:,} bytes. Prompt fewer frames.")
        clip = form.get("clip")
        if not isinstance(clip, UploadFile):
            raise HTTPException(400, "The form holds no clip. Send it as the part clip, with a file name.")
        with upload.open("wb") as file:
            await asyncio.to_thread(shutil.copyfileobj, clip.file, file)
        return get_clip_suffix(clip.filename or ""), prompts
    finally:
        await form.close()


def parse_prompts(text: bytes) -> list[dict[str, Any]]:
    """Parse a JSON list or file of prompts; `predict` validates their content. A ``mask`` must not be a path."""
    try:
        content = parse_json(text or b"[]", unique=True)
    except ValueError as error:
        raise HTTPException(400, f"The prompts are not valid JSON: {error}.") from None
    entries = content["prompts"] if isinstance(content, dict) and content.keys() == {"prompts"} else content
    if not isinstance(entries, list) or not all(isinstance(entry, dict) for entry in entries):
        raise HTTPException(400, 'The prompts must be a list such as [{"frame": 0, "points": [[x, y]]}].')
    # A file of prompts may name its case. A request has only one clip, so that key is removed from each entry.
    if len({str(entry.pop("case")) for entry in entries if "case" in entry}) > 1:
        raise HTTPException(400, "The prompts name several cases. Send only those of this clip.")
    for number, entry in enumerate(entries):
        if not isinstance(entry.get("mask"), dict | None):
            raise HTTPException(
                400, f'The mask of prompt {number} must be COCO RLE, {{"size": …, "counts": …}}: no path is read.'
            )
    return entries

"""Read the clip and the prompts of a request to the HTTP API.

The body is either the clip's file itself, or a multipart form with the parts ``clip`` and, optionally, ``prompts``::

    [{"frame": 0, "points": [[120, 80]]}]

File names may identify patients, so only the file's extension is kept, and no error message repeats a name.
"""

import asyncio
import shutil
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Any, NamedTuple

from fastapi import HTTPException, Request
from starlette.datastructures import FormData, Headers, UploadFile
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
_FORM_TERMINATOR = b"--"
"""A complete multipart form ends with its last boundary and these two hyphens."""
_TAIL_BYTES = 16
"""How much of the end of a body is kept, to find the terminator there before any trailing white space."""


class FormExtras(NamedTuple):
    """What a form holds besides the clip's bytes. Both fields are empty if the body is the file itself.

    Attributes:
        suffix: the extension of the clip's file name, such as ``.mp4``.
        prompts_json: the part ``prompts``, for `parse_prompts`.
    """

    suffix: str = ""
    prompts_json: bytes = b""


async def receive_clip(request: Request, upload: Path, limits: Limits) -> FormExtras:
    """Write the uploaded clip to the file ``upload``, and return what came with it.

    Raises:
        HTTPException: the request is malformed, too long, or does not arrive.
    """
    content_type = request.headers.get("content-type", "").partition(";")[0].strip().lower()
    _check_headers(request.headers, content_type, limits)
    if content_type == FORM:
        extras = await _receive_form(request, upload)
    else:
        await _receive_plain_file(request, upload)
        extras = FormExtras()
    clip_bytes = upload.stat().st_size
    if clip_bytes > limits.bytes:
        raise HTTPException(413, limits.too_large)
    if clip_bytes == 0:
        raise HTTPException(400, f"The request holds no clip. {UPLOAD_ADVICE}")
    return extras


def _check_headers(headers: Headers, content_type: str, limits: Limits) -> None:
    """Reject a body of unknown or excessive length, or of the wrong type, before any of it is read."""
    stated_length = headers.get("content-length", "")
    if not stated_length.isdecimal() or "transfer-encoding" in headers:
        raise HTTPException(411, f"The request must state its length. {UPLOAD_ADVICE}")
    max_body_bytes = limits.bytes
    if content_type == FORM:
        max_body_bytes += _MAX_PROMPT_BYTES + _MAX_FORM_OVERHEAD_BYTES
    if int(stated_length) > max_body_bytes:
        raise HTTPException(413, limits.too_large)
    is_encoded = headers.get("content-encoding", "identity") != "identity"
    if content_type == JSON or is_encoded:
        raise HTTPException(
            415, f"The body must be neither JSON nor encoded, and no address or path is read. {UPLOAD_ADVICE}"
        )


async def _receive_plain_file(request: Request, upload: Path) -> None:
    with upload.open("wb") as file:
        async for chunk in _stream_body(request):
            file.write(chunk)


async def _receive_form(request: Request, upload: Path) -> FormExtras:
    """Write the part ``clip`` of a multipart form to the file ``upload``."""
    form = await _parse_form(request)
    try:
        has_repeated_parts = len(form) < len(form.multi_items())
        unknown_parts = set(form) - {"clip", "prompts"}
        if has_repeated_parts or unknown_parts:
            raise HTTPException(400, "A form has one part named clip, and at most one named prompts.")
        prompts_json = await _read_prompts_part(form)
        clip = form.get("clip")
        if not isinstance(clip, UploadFile):
            raise HTTPException(400, "The form holds no clip. Send it as the part clip, with a file name.")
        with upload.open("wb") as file:
            await asyncio.to_thread(shutil.copyfileobj, clip.file, file)
        return FormExtras(get_clip_suffix(clip.filename or ""), prompts_json)
    finally:
        await form.close()


async def _parse_form(request: Request) -> FormData:
    """Receive a form. Starlette spools a large part to a temporary file, which is removed when the form is closed."""
    # Starlette would silently drop an unfinished part, so the end of the form is checked.
    body = _stream_body(request, terminator=_FORM_TERMINATOR)
    try:
        parser = _FormParser(request.headers, body, max_files=2, max_fields=2, max_part_size=_MAX_PROMPT_BYTES)
        return await parser.parse()
    except MultiPartException, ValueError:
        raise HTTPException(400, f"The form is malformed. {UPLOAD_ADVICE}") from None


async def _read_prompts_part(form: FormData) -> bytes:
    """Return the part ``prompts``, which may be a text field or a file; empty if the form has none."""
    part = form.get("prompts", "")
    prompts_json = part.encode() if isinstance(part, str) else await part.read(_MAX_PROMPT_BYTES + 1)
    if len(prompts_json) > _MAX_PROMPT_BYTES:
        raise HTTPException(413, f"The prompts have more than {_MAX_PROMPT_BYTES:,} bytes. Prompt fewer frames.")
    return prompts_json


async def _stream_body(request: Request, terminator: bytes = b"") -> AsyncGenerator[bytes]:
    """Yield the body in chunks. Raise an HTTPException if it stalls, or does not end with ``terminator``."""
    chunks = request.stream()
    timeout_s = workspace.ABANDONED_S
    tail = b""
    try:
        while chunk := await asyncio.wait_for(anext(chunks, b""), timeout_s):
            tail = (tail + chunk)[-_TAIL_BYTES:]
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


def parse_prompts(text: bytes) -> list[dict[str, Any]]:
    """Parse the prompts' JSON: a list, or ``{"prompts": [...]}`` as in the files that ``medvid-run predict`` reads.

    Only the structure is checked here, and that no ``mask`` is a path. The content is validated during the prediction.
    """
    try:
        content = parse_json(text or b"[]", unique=True)
    except ValueError as error:
        raise HTTPException(400, f"The prompts are not valid JSON: {error}.") from None
    is_wrapped = isinstance(content, dict) and content.keys() == {"prompts"}
    entries = content["prompts"] if is_wrapped else content
    if not isinstance(entries, list) or not all(isinstance(entry, dict) for entry in entries):
        raise HTTPException(400, 'The prompts must be a list such as [{"frame": 0, "points": [[x, y]]}].')
    # A file of prompts may say which video ("case") each is for. A request has only one clip, so that key is dropped.
    case_names = {str(entry["case"]) for entry in entries if "case" in entry}
    if len(case_names) > 1:
        raise HTTPException(400, "The prompts name several cases. Send only those of this clip.")
    for number, entry in enumerate(entries):
        if not isinstance(entry.get("mask"), dict | None):
            raise HTTPException(
                400, f'The mask of prompt {number} must be COCO RLE, {{"size": …, "counts": …}}: no path is read.'
            )
    return [{key: value for key, value in entry.items() if key != "case"} for entry in entries]

"""The routes of the demo page. They are stateless: the browser holds the clips and the results."""

# no postponed annotations: FastAPI evaluates those of the routes
from pathlib import Path
from typing import Annotated

from fastapi import Depends, FastAPI, Request
from fastapi.responses import HTMLResponse, JSONResponse
from starlette.exceptions import HTTPException

from medvid.audience import address_visitor
from medvid.media.formats import list_clip_suffixes
from medvid_core.errors import DataError
from medvid_deploy.serve.api.request import parse_prompts, receive_clip
from medvid_deploy.serve.calls import RequestPool, handle_disk_error, make_error_response
from medvid_deploy.serve.clips import UploadedClip
from medvid_deploy.serve.page import list_structures, read_gestures, render_page
from medvid_deploy.serve.service import InferenceService

STATUS = "/page/status"
RESULT = "/page/result"


def create_page(service: InferenceService, heading_html: str) -> FastAPI:
    """Return the FastAPI application of the page."""
    limits = service.limits
    structures = list_structures(service.promptable_output)
    fingerprint = service.fingerprint_model()
    with address_visitor():
        too_large = limits.too_large
    status = {
        "model": fingerprint,
        "endings": list_clip_suffixes(),
        "most_bytes": limits.bytes,
        "too_large": too_large,
        "limits": f"Video, DICOM or NIfTI, each up to {limits.megabytes} MB, {limits.frames:,} frames and "
        f"{limits.side:,} pixels a side.",
    }
    document = render_page(service.info, heading_html, structures, status)
    request_pool = RequestPool(service)
    app = FastAPI(
        exception_handlers={HTTPException: _handle_http_error, OSError: handle_disk_error},
        openapi_url=None,
        redirect_slashes=False,
    )

    async def require_same_model(model: str = "") -> None:
        """Reject a page that was loaded before the server was restarted with another model."""
        if model != fingerprint:
            raise HTTPException(409, "The page was made for another model. Reload it.")

    @app.get("/")
    async def show_page() -> HTMLResponse:
        return HTMLResponse(document)

    @app.get(STATUS, dependencies=[Depends(require_same_model)])
    async def report_status() -> JSONResponse:
        return JSONResponse(status)

    @app.post(RESULT, dependencies=[Depends(require_same_model)])
    async def predict(request: Request, folder: Annotated[Path, Depends(request_pool.admit)]) -> JSONResponse:
        upload = folder / "upload"
        with address_visitor():
            ending, gestures = await receive_clip(request, upload, limits)
        try:
            prompts = read_gestures(parse_prompts(gestures), structures)
        except DataError as error:
            raise HTTPException(422, str(error)) from None
        clip = UploadedClip(f"clip{ending}", upload.read_bytes(), prompts)
        upload.unlink()
        html = await request_pool.run_cancellable(lambda cancelled: service.answer(clip, cancelled), request)
        return JSONResponse({"html": html})

    return app


async def _handle_http_error(request: Request, error: HTTPException) -> JSONResponse:
    return await make_error_response(request, error.status_code, error.detail)

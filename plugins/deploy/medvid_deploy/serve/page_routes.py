"""The routes that the page itself calls. They keep nothing between requests: the browser holds clips and results."""

# no postponed annotations: FastAPI evaluates those of the routes
from pathlib import Path
from typing import Annotated

from fastapi import Depends, FastAPI, Request
from fastapi.responses import HTMLResponse, JSONResponse
from starlette.exceptions import HTTPException

from medvid.audience import address_visitor
from medvid.media.formats import clip_suffixes
from medvid_core.errors import DataError
from medvid_deploy.serve.api.request import parse_prompts, receive_clip
from medvid_deploy.serve.calls import Callers, answer_disk_error, refuse
from medvid_deploy.serve.clips import Clip
from medvid_deploy.serve.page import list_structures, read_gestures, render_page
from medvid_deploy.serve.trial import Trial

STATUS = "/page/status"
RESULT = "/page/result"


def create_page(trial: Trial, top: str) -> FastAPI:
    """Return the page and its routes; ``top`` is its `heading`."""
    limits = trial.limits
    structures = list_structures(trial.prompted)
    fingerprint = trial.fingerprint_model()
    with address_visitor():
        too_large = limits.too_large
    status = {
        "model": fingerprint,
        "endings": clip_suffixes(),
        "most_bytes": limits.bytes,
        "too_large": too_large,
        "limits": f"Video, DICOM or NIfTI, each up to {limits.megabytes} MB, {limits.frames:,} frames and "
        f"{limits.side:,} pixels a side.",
    }
    document = render_page(trial.info, top, structures, status)
    callers = Callers(trial)
    app = FastAPI(
        exception_handlers={HTTPException: _answer_error, OSError: answer_disk_error},
        openapi_url=None,
        redirect_slashes=False,
    )

    async def require_same_model(model: str = "") -> None:
        """A page that has outlived its server must not show another model's results under its heading."""
        if model != fingerprint:
            raise HTTPException(409, "The page was made for another model. Reload it.")

    @app.get("/")
    async def show_page() -> HTMLResponse:
        return HTMLResponse(document)

    @app.get(STATUS, dependencies=[Depends(require_same_model)])
    async def report_status() -> JSONResponse:
        return JSONResponse(status)

    @app.post(RESULT, dependencies=[Depends(require_same_model)])
    async def predict(request: Request, folder: Annotated[Path, Depends(callers.admit)]) -> JSONResponse:
        upload = folder / "upload"
        with address_visitor():
            ending, gestures = await receive_clip(request, upload, limits)
        try:
            prompts = read_gestures(parse_prompts(gestures), structures)
        except DataError as error:
            raise HTTPException(422, str(error)) from None
        clip = Clip(f"clip{ending}", upload.read_bytes(), prompts)
        upload.unlink()
        html = await callers.run_while_wanted(lambda unwanted: trial.answer(clip, unwanted), request)
        return JSONResponse({"html": html})

    return app


async def _answer_error(request: Request, error: HTTPException) -> JSONResponse:
    return await refuse(request, error.status_code, error.detail)

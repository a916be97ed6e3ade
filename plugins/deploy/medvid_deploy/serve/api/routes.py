"""The FastAPI routes of the HTTP API. `Guard` has already checked the host, the origin, and the token or password."""

# no postponed annotations: FastAPI evaluates those of the routes
import asyncio
import threading
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any, get_args

from fastapi import Depends, FastAPI, Query, Request
from fastapi.responses import FileResponse, JSONResponse
from starlette.exceptions import HTTPException
from starlette.types import Receive, Scope, Send

from medvid.media.formats import list_clip_suffixes
from medvid_deploy.serve import workspace
from medvid_deploy.serve.api import schema
from medvid_deploy.serve.api.answer import describe_model, write_response
from medvid_deploy.serve.api.masks import save_prompt_masks
from medvid_deploy.serve.api.request import FORM, JSON, UPLOAD_ADVICE, parse_prompts, receive_clip
from medvid_deploy.serve.calls import RequestPool, handle_disk_error, make_error_response
from medvid_deploy.serve.clips import detect_suffix, validate_clip
from medvid_deploy.serve.service import InferenceService

MODEL = "/api/v1/model"
PREDICT = "/api/v1/predict"
OPENAPI = "/api/v1/openapi.json"
ZIP = "application/zip"

_COMMON_ERRORS = {
    401: "The password is missing or wrong.",
    403: "The address lacks the token, or the request comes from another site, or names another host.",
}
_PREDICT_ERRORS = {
    400: "A parameter, the form or the JSON of the prompts is malformed, or there is no clip.",
    408: "The upload has stalled.",
    411: "The request does not state its length.",
    413: "The clip has too many bytes, frames or pixels, or the prompts are too long.",
    415: "The body is JSON or has a Content-Encoding.",
    422: "The file is damaged or is no clip, or the prompts do not fit the clip or the model.",
    500: "The model or the server's disk has failed.",
    503: "The model is busy with other clips, or the server is stopping. See Retry-After.",
}

_FILE_SCHEMA = {"type": "string", "format": "binary"}
_PROMPTS_SCHEMA = {"type": "array", "items": {"$ref": "#/components/schemas/Prompt"}}
_REQUEST_BODY = {
    "description": "The file itself, or a form that holds it.",
    "required": True,
    "content": {
        "application/octet-stream": {"schema": _FILE_SCHEMA},
        FORM: {
            "schema": {
                "type": "object",
                "required": ["clip"],
                "properties": {"clip": _FILE_SCHEMA, "prompts": _PROMPTS_SCHEMA},
            },
            "encoding": {"prompts": {"contentType": JSON}},
        },
    },
}
"""The OpenAPI request body. FastAPI cannot derive it: the route streams the body itself, to limit size and memory."""
_MASKS_HELP = (
    "`rle`: in the JSON. `png`: a ZIP of `answer.json` and `masks/00000.png`, …, whose pixels are class numbers. "
    "`none`: no masks."
)
_PROMPTS_HELP = "A JSON list of `Prompt`, for a model that takes them. Send long ones in the form."
_ENDING_HELP = "The file's format, one of the model's `endings`. Video, DICOM and NIfTI are recognised without it."


def create_api(
    service: InferenceService, intended_use: str = "", synthetic: bool = False, password: bool = False, token: str = ""
) -> FastAPI:
    """Return the FastAPI application that serves one model.

    Args:
        service: the model, which the page uses too.
        intended_use: as its publisher states it; may be empty.
        synthetic: whether its run records that it was trained on synthetic clips.
        password: whether the server requires a password.
        token: the secret prefix of all paths; empty for none.
    """
    model = describe_model(service, intended_use, synthetic)
    request_pool = RequestPool(service)
    api = FastAPI(
        title=f"{model.name} · medvid",
        version="1",
        description=model.notice,
        servers=[{"url": f"/{token}"}],
        responses=_describe_errors(_COMMON_ERRORS),
        exception_handlers={HTTPException: _handle_http_error, OSError: handle_disk_error},
        generate_unique_id_function=lambda route: route.name,
        openapi_url=None,  # with it would come pages that load scripts from elsewhere
        redirect_slashes=False,
    )

    @api.get(MODEL)
    async def describe() -> schema.Model:
        """The model and the limits."""
        return model

    @api.post(
        PREDICT,
        response_model=schema.Answer,
        responses={200: {"content": {ZIP: {"schema": _FILE_SCHEMA}}}, **_describe_errors(_PREDICT_ERRORS)},
        openapi_extra={"requestBody": _REQUEST_BODY},
        dependencies=[Depends(_check_parameters)],
    )
    async def predict(
        request: Request,
        folder: Annotated[Path, Depends(request_pool.admit)],
        masks: Annotated[schema.MaskFormat, Query(description=_MASKS_HELP)] = "rle",
        prompts: Annotated[str, Query(description=_PROMPTS_HELP)] = "[]",
        ending: Annotated[str, Query(description=_ENDING_HELP)] = "",
    ) -> FileResponse:
        """The predictions for one clip."""
        upload = folder / "upload"
        suffix_in_form, prompts_in_form = await receive_clip(request, upload, service.limits)
        if parse_prompts(prompts.encode()) and prompts_in_form:
            raise HTTPException(400, "There are prompts both in the address and in the form. Give them once.")
        prompt_entries = parse_prompts(prompts_in_form or prompts.encode())
        if prompt_entries and service.promptable_output is None:
            raise HTTPException(422, "This model takes no prompts. Omit them.")

        def write(cancelled: threading.Event) -> None:
            with service.acquire_model(cancelled, service.limits.wait) as scratch:
                file = upload.rename(scratch / f"clip{ending or suffix_in_form or detect_suffix(upload)}")
                validate_clip(file, service.limits)
                predicted = service.predict(file, list(save_prompt_masks(prompt_entries, scratch, service.limits)))
                write_response(folder / "answer", service.info, predicted, masks)

        await request_pool.run_cancellable(write, request)
        return _TimeoutFileResponse(folder / "answer", media_type=ZIP if masks == "png" else JSON)

    @api.get(OPENAPI)
    async def openapi() -> dict[str, Any]:
        """This description."""
        return api.openapi()

    _complete_openapi(api.openapi(), password)  # FastAPI caches this document, so the changes last
    return api


def _complete_openapi(document: dict[str, Any], needs_password: bool) -> None:
    """Add, in place, what FastAPI cannot derive from the routes: the form's prompts, and the authentication."""
    prompt = schema.Prompt.model_json_schema(ref_template="#/components/schemas/{model}")
    document["components"]["schemas"] |= {**prompt.pop("$defs"), "Prompt": prompt}
    document["components"]["securitySchemes"] = {"password": {"type": "http", "scheme": "basic"}}
    document["security"] = [{"password": []}] if needs_password else []


def _describe_errors(errors: dict[int, str]) -> dict[int | str, dict[str, Any]]:
    return {status: {"description": text, "model": schema.Error} for status, text in errors.items()}


async def _check_parameters(request: Request) -> None:
    """Validate the query. FastAPI would ignore unknown and repeated parameters, and echo the input in its errors."""
    parameters = request.query_params
    has_repeats = len(parameters) < len(parameters.multi_items())
    if has_repeats or set(parameters) - {"masks", "prompts", "ending"}:
        raise HTTPException(
            400, f"The only parameters are masks, prompts and ending, each at most once. {UPLOAD_ADVICE}"
        )
    for name, allowed in (("masks", get_args(schema.MaskFormat)), ("ending", ("", *list_clip_suffixes()))):
        if name in parameters and parameters[name] not in allowed:
            raise HTTPException(400, f"The parameter {name} must be one of: {' '.join(allowed).strip()}")


class _TimeoutFileResponse(FileResponse):
    """A file response that times out if the client stops reading, so that the file can be removed."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        with suppress(TimeoutError):
            await super().__call__(
                scope, receive, lambda message: asyncio.wait_for(send(message), workspace.ABANDONED_S)
            )


async def _handle_http_error(request: Request, error: HTTPException) -> JSONResponse:
    headers = dict(error.headers or {})
    routing_messages = {
        404: f"There is nothing here. {OPENAPI} lists the routes.",
        405: f"This route takes {headers.get('Allow')}.",
    }
    response = await make_error_response(
        request, error.status_code, routing_messages.get(error.status_code, error.detail)
    )
    response.headers.update(headers)
    return response

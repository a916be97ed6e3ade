"""The routes for programs, in FastAPI. The guard has already checked host, origin, and token or password."""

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

from medvid.media.formats import clip_suffixes
from medvid_deploy.serve import workspace
from medvid_deploy.serve.api import schema
from medvid_deploy.serve.api.answer import describe_model, write_answer
from medvid_deploy.serve.api.masks import with_mask_files
from medvid_deploy.serve.api.request import FORM, HOW, JSON, parse_prompts, receive_clip
from medvid_deploy.serve.calls import Callers, answer_disk_error, refuse
from medvid_deploy.serve.clips import checked, ending_by_content
from medvid_deploy.serve.trial import Trial

MODEL = "/api/v1/model"
PREDICT = "/api/v1/predict"
OPENAPI = "/api/v1/openapi.json"
ZIP = "application/zip"

_ERRORS_OF_ALL = {
    401: "The password is missing or wrong.",
    403: "The address lacks the token, or the request comes from another site, or names another host.",
}
_ERRORS_OF_PREDICT = {
    400: "A parameter, the form or the JSON of the prompts is malformed, or there is no clip.",
    408: "The upload has stalled.",
    411: "The request does not state its length.",
    413: "The clip has too many bytes, frames or pixels, or the prompts are too long.",
    415: "The body is JSON or has a Content-Encoding.",
    422: "The file is damaged or is no clip, or the prompts do not fit the clip or the model.",
    500: "The model or the server's disk has failed.",
    503: "The model is busy with other clips, or the server is stopping. See Retry-After.",
}

_FILE = {"type": "string", "format": "binary"}
_PROMPTS = {"type": "array", "items": {"$ref": "#/components/schemas/Prompt"}}
_BODY = {
    "description": "The file itself, or a form that holds it.",
    "required": True,
    "content": {
        "application/octet-stream": {"schema": _FILE},
        FORM: {
            "schema": {"type": "object", "required": ["clip"], "properties": {"clip": _FILE, "prompts": _PROMPTS}},
            "encoding": {"prompts": {"contentType": JSON}},
        },
    },
}
"""FastAPI cannot derive this: the route reads its body itself, so that a clip is neither too long nor in memory."""
_MASKS = (
    "`rle`: in the JSON. `png`: a ZIP of `answer.json` and `masks/00000.png`, …, whose pixels are class numbers. "
    "`none`: no masks."
)
_LONG_PROMPTS = "A JSON list of `Prompt`, for a model that takes them. Long ones belong into the form."
_ENDING = "The file's format, one of the model's `endings`. Video, DICOM and NIfTI are recognised without it."


def create_api(
    trial: Trial, intended_use: str = "", synthetic: bool = False, password: bool = False, token: str = ""
) -> FastAPI:
    """Return the routes of one model.

    Args:
        trial: the model, which the page uses too.
        intended_use: as its publisher states it; may be empty.
        synthetic: whether its run says that it was trained on synthetic clips.
        password: whether the server asks for one.
        token: what its paths begin with; empty for none.
    """
    model = describe_model(trial, intended_use, synthetic)
    callers = Callers(trial)
    api = FastAPI(
        title=f"{model.name} · medvid",
        version="1",
        description=model.notice,
        servers=[{"url": f"/{token}"}],
        responses=_describe_errors(_ERRORS_OF_ALL),
        exception_handlers={HTTPException: _answer_error, OSError: answer_disk_error},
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
        responses={200: {"content": {ZIP: {"schema": _FILE}}}, **_describe_errors(_ERRORS_OF_PREDICT)},
        openapi_extra={"requestBody": _BODY},
        dependencies=[Depends(_check_parameters)],
    )
    async def predict(
        request: Request,
        folder: Annotated[Path, Depends(callers.admit)],
        masks: Annotated[schema.MaskForm, Query(description=_MASKS)] = "rle",
        prompts: Annotated[str, Query(description=_LONG_PROMPTS)] = "[]",
        ending: Annotated[str, Query(description=_ENDING)] = "",
    ) -> FileResponse:
        """The answer for one clip."""
        upload = folder / "upload"
        ending_in_form, prompts_in_form = await receive_clip(request, upload, trial.limits)
        if parse_prompts(prompts.encode()) and prompts_in_form:
            raise HTTPException(400, "There are prompts both in the address and in the form. Give them once.")
        entries = parse_prompts(prompts_in_form or prompts.encode())
        if entries and trial.prompted is None:
            raise HTTPException(422, "This model takes no prompts. Leave them out.")

        def write(unwanted: threading.Event) -> None:
            with trial.turn(unwanted, trial.limits.wait) as scratch:
                file = upload.rename(scratch / f"clip{ending or ending_in_form or ending_by_content(upload)}")
                checked(file, trial.limits)
                predicted = trial.predict(file, list(with_mask_files(entries, scratch, trial.limits)))
                write_answer(folder / "answer", trial.info, predicted, masks)

        await callers.run_while_wanted(write, request)
        return _AnswerFile(folder / "answer", media_type=ZIP if masks == "png" else JSON)

    @api.get(OPENAPI)
    async def openapi() -> dict[str, Any]:
        """This description."""
        return api.openapi()

    document = api.openapi()  # FastAPI keeps it. It knows neither of the form's prompts nor of the guard.
    prompt = schema.Prompt.model_json_schema(ref_template="#/components/schemas/{model}")
    document["components"]["schemas"] |= {**prompt.pop("$defs"), "Prompt": prompt}
    document["components"]["securitySchemes"] = {"password": {"type": "http", "scheme": "basic"}}
    document["security"] = [{"password": []}] if password else []
    return api


def _describe_errors(errors: dict[int, str]) -> dict[int | str, dict[str, Any]]:
    return {status: {"description": text, "model": schema.Error} for status, text in errors.items()}


async def _check_parameters(request: Request) -> None:
    """FastAPI would ignore unknown and repeated parameters, and its own messages repeat what was sent."""
    given = request.query_params
    if len(given) < len(given.multi_items()) or set(given) - {"masks", "prompts", "ending"}:
        raise HTTPException(400, f"The only parameters are masks, prompts and ending, each at most once. {HOW}")
    for name, allowed in (("masks", get_args(schema.MaskForm)), ("ending", ("", *clip_suffixes()))):
        if name in given and given[name] not in allowed:
            raise HTTPException(400, f"The parameter {name} must be one of: {' '.join(allowed).strip()}")


class _AnswerFile(FileResponse):
    """Gives up a caller who stops reading, so that the answer leaves the disk."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        with suppress(TimeoutError):
            await super().__call__(scope, receive, lambda part: asyncio.wait_for(send(part), workspace.ABANDONED_S))


async def _answer_error(request: Request, error: HTTPException) -> JSONResponse:
    headers = dict(error.headers or {})
    of_routing = {
        404: f"There is nothing here. {OPENAPI} lists the routes.",
        405: f"This route takes {headers.get('Allow')}.",
    }
    response = await refuse(request, error.status_code, of_routing.get(error.status_code, error.detail))
    response.headers.update(headers)
    return response

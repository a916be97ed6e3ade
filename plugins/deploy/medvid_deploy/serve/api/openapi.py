"""The routes, and their description in OpenAPI 3.1."""

from __future__ import annotations

from typing import Any

import msgspec

from medvid_deploy.serve.api import schema

PREFIX = "/api/"
MODEL, PREDICT, OPENAPI = (f"{PREFIX}v1/{name}" for name in ("model", "predict", "openapi.json"))
METHODS = {MODEL: "GET", PREDICT: "POST", OPENAPI: "GET"}
MASKS = ("rle", "png", "none")
JSON, ZIP, FORM = "application/json", "application/zip", "multipart/form-data"

_OF_ALL = {
    401: "The password is missing or wrong.",
    403: "The address lacks the token, or the request comes from another site, or names another host.",
}
_OF_PREDICT = {
    400: "A parameter, the form or the JSON of the prompts is malformed, or there is no clip.",
    408: "The upload has stalled.",
    411: "The request does not state its length.",
    413: "The clip has too many bytes, frames or pixels, or the prompts are too long.",
    415: "The body is JSON or has a Content-Encoding.",
    422: "The file is damaged or is no clip, or the prompts do not fit the clip or the model.",
    500: "The model has failed.",
    503: "The model is busy with other clips, or the server is stopping. See Retry-After.",
}


def description(model: schema.Model, password: bool, token: str = "") -> dict[str, Any]:
    """Return the OpenAPI document of a server, given whether it asks for a password, and the token in its address."""
    (about, answer, error, prompts), schemas = msgspec.json.schema_components(
        [schema.Model, schema.Answer, schema.Error, list[schema.Prompt]], ref_template="#/components/schemas/{name}"
    )

    def operation(name: str, summary: str, content: dict[str, Any], errors: dict[int, str]) -> dict[str, Any]:
        responses = {"200": {"description": summary, "content": content}}
        for status, text in sorted((_OF_ALL | errors).items()):
            responses[str(status)] = {"description": text, "content": {JSON: {"schema": error}}}
        return {"operationId": name, "summary": summary, "responses": responses}

    file = {"schema": {"type": "string", "format": "binary"}}
    predict = operation("predict", "The answer for one clip.", {JSON: {"schema": answer}, ZIP: file}, _OF_PREDICT)
    parameters = {
        "masks": {
            "description": "`rle`: in the JSON. `png`: a ZIP of `answer.json` and `masks/00000.png`, …, whose pixels "
            "are class numbers. `none`: no masks.",
            "schema": {"type": "string", "enum": list(MASKS), "default": MASKS[0]},
        },
        "prompts": {
            "description": "For a model that takes them. Long ones belong into the form.",
            "content": {JSON: {"schema": prompts}},
        },
        "ending": {
            "description": "The file's format. Video, DICOM and NIfTI are recognised without it.",
            "schema": {"type": "string", "enum": model.endings},
        },
    }
    predict["parameters"] = [{"name": name, "in": "query", **rest} for name, rest in parameters.items()]
    form = {"type": "object", "required": ["clip"], "properties": {"clip": file["schema"], "prompts": prompts}}
    predict["requestBody"] = {
        "description": "The file itself, or a form that holds it.",
        "required": True,
        "content": {
            "application/octet-stream": file,
            FORM: {"schema": form, "encoding": {"prompts": {"contentType": JSON}}},
        },
    }
    basic = {"type": "http", "scheme": "basic", "description": "Any user name, and the server's password."}
    return {
        "openapi": "3.1.0",
        "info": {"title": f"{model.name} · medvid", "version": "1", "description": model.notice},
        "servers": [{"url": f"/{token}"}],
        "paths": {
            MODEL: {"get": operation("describe", "The model and the limits.", {JSON: {"schema": about}}, {})},
            PREDICT: {"post": predict},
            OPENAPI: {"get": operation("openapi", "This description.", {JSON: {"schema": {"type": "object"}}}, {})},
        },
        "components": {"schemas": schemas, "securitySchemes": {"password": basic}},
        "security": [{"password": []}] if password else [],
    }

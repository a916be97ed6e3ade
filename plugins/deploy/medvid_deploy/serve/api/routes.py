"""Answer the requests of programs. The guard has already checked host, origin, and token or password."""

from __future__ import annotations

import asyncio
import logging
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from medvid_core.errors import ConfigError, DataError, StoppedError
from medvid_deploy.serve.api import openapi
from medvid_deploy.serve.api.answer import describe_model, write_answer
from medvid_deploy.serve.api.exchange import Exchange, RefusedError
from medvid_deploy.serve.api.masks import with_mask_files
from medvid_deploy.serve.api.request import Request, read_request
from medvid_deploy.serve.clips import checked, ending_by_content
from medvid_deploy.serve.limits import TooLargeError
from medvid_deploy.serve.page import VISITORS
from medvid_deploy.serve.trial import BusyError, Trial

_STATUS = {TooLargeError: 413, BusyError: 503, StoppedError: 503, DataError: 422, ConfigError: 422}
"""By the first kind that an error is of; any other is the server's fault."""


class Api:
    """The routes of one model.

    Args:
        trial: the model, which the page uses too.
        intended_use: as its publisher states it; may be empty.
        synthetic: whether its run says that it was trained on synthetic clips.
        password: whether the server asks for one.
        token: what its paths begin with; empty for none.
    """

    def __init__(
        self, trial: Trial, intended_use: str = "", synthetic: bool = False, password: bool = False, token: str = ""
    ) -> None:
        model = describe_model(trial, intended_use, synthetic)
        self._documents = {openapi.MODEL: model, openapi.OPENAPI: openapi.description(model, password, token)}
        self._trial, self._callers, self._threads = trial, 0, ThreadPoolExecutor(VISITORS, "medvid-api")

    async def __call__(self, exchange: Exchange) -> None:
        """Answer a request; an error too is JSON."""
        try:
            if exchange.path not in openapi.METHODS:
                raise RefusedError(404, f"There is nothing here. {openapi.OPENAPI} lists the routes.")
            if exchange.method != (method := openapi.METHODS[exchange.path]):
                raise RefusedError(405, f"This route takes {method}.")
            if exchange.path == openapi.PREDICT:
                await self._predict(exchange)
            else:
                await exchange.send_json(self._documents[exchange.path])
        except asyncio.CancelledError:
            await exchange.refuse(503, "The server was stopped.")
            raise
        except Exception as error:
            refusal = _refusal(error)
            await exchange.refuse(refusal.status, str(refusal))

    async def _predict(self, exchange: Exchange) -> None:
        """Take a clip and send its answer. Both lie in files, so that a slow caller does not hold up the model."""
        if self._callers >= VISITORS:
            raise RefusedError(503, f"The server is busy with {VISITORS} other clips. Send this one again later.")
        self._callers += 1
        try:
            with tempfile.TemporaryDirectory(dir=self._trial.folder, ignore_cleanup_errors=True) as folder:
                request = await read_request(exchange, Path(folder, "upload"), self._trial.limits)
                if request.prompts and self._trial.prompted is None:
                    raise RefusedError(422, "This model takes no prompts. Leave them out.")
                await self._while_wanted(exchange, request, answer := Path(folder, "answer"))
                await exchange.send_file(answer, openapi.ZIP if request.masks == "png" else openapi.JSON)
        finally:
            self._callers -= 1

    async def _while_wanted(self, exchange: Exchange, request: Request, answer: Path) -> None:
        """Write the answer in a thread, which stops if the caller hangs up."""
        unwanted, left = threading.Event(), asyncio.ensure_future(exchange.hung_up())
        job = asyncio.wrap_future(self._threads.submit(self._answer, request, answer, unwanted))
        try:
            either: list[asyncio.Future[Any]] = [job, left]
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        finally:
            left.cancel()
            if not job.done():
                with self._trial.giving_up(unwanted):
                    await asyncio.wait([job])
        if refusal := job.result():
            raise refusal

    def _answer(self, request: Request, answer: Path, unwanted: threading.Event) -> RefusedError | None:
        trial = self._trial
        try:
            with trial.turn(unwanted, trial.limits.wait) as folder:
                file = request.upload.rename(folder / f"clip{request.ending or ending_by_content(request.upload)}")
                checked(file, trial.limits)
                predicted, notes = trial.predict(file, list(with_mask_files(request.prompts, folder, trial.limits)))
                write_answer(answer, trial.info, predicted, notes, request.masks)
        except Exception as error:  # returned, not raised: after Ctrl-C nobody waits for it
            return _refusal(error)
        return None


def _refusal(error: Exception) -> RefusedError:
    """Return what the caller is told of an error; the terminal gets the traceback of an unexpected one."""
    if isinstance(error, RefusedError):
        return error
    if isinstance(error, DataError):  # as which `Trial.turn` raises all of medvid's errors
        status = next((status for kind, status in _STATUS.items() if isinstance(error.__cause__, kind)), 500)
        return RefusedError(status, str(error))
    logging.getLogger("uvicorn.error").error("The model failed on a clip.", exc_info=error)
    return RefusedError(500, f"The model failed on this clip ({type(error).__name__}). See the server's terminal.")

"""What the routes of the page and of programs share: admit a caller, wait for the model, and answer an error."""

import asyncio
import logging
import tempfile
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse

from medvid_core.errors import ConfigError, DataError, StoppedError
from medvid_deploy.serve.limits import CALLERS, TooLargeError
from medvid_deploy.serve.trial import BusyError, Trial

ERROR_HEADERS = {
    401: {"www-authenticate": 'Basic realm="medvid", charset="UTF-8"'},
    408: {"connection": "close"},
    503: {"retry-after": "10"},
}
_LINGER_S = 10
_STATUS = {TooLargeError: 413, BusyError: 503, StoppedError: 503, DataError: 422, ConfigError: 422}
"""By the first kind that an error is of; any other is the server's fault."""


class Callers:
    """The requests that are sending a clip or waiting for its prediction: at most `CALLERS`."""

    def __init__(self, trial: Trial) -> None:
        self._trial = trial
        self._places = asyncio.Semaphore(CALLERS)
        self._threads = ThreadPoolExecutor(CALLERS, "medvid-serve")

    async def admit(self) -> AsyncIterator[Path]:
        """Yield a folder for the clip and its answer, so that a slow caller does not hold up the model."""
        if self._places.locked():
            raise HTTPException(503, f"The server is busy with {CALLERS} other clips. Send this one again later.")
        async with self._places:
            with tempfile.TemporaryDirectory(dir=self._trial.folder, ignore_cleanup_errors=True) as folder:
                yield Path(folder)

    async def run_while_wanted[T](self, work: Callable[[threading.Event], T], request: Request) -> T:
        """Run a prediction in a thread, and stop it if the caller hangs up. HTTPException: it has failed."""
        unwanted = threading.Event()
        job = asyncio.wrap_future(self._threads.submit(work, unwanted))
        hung_up = asyncio.ensure_future(request.receive())  # after the body, nothing else can arrive
        with suppress(asyncio.CancelledError):  # the server is stopping, which the caller is told below
            await asyncio.wait([job, hung_up], return_when=asyncio.FIRST_COMPLETED)
        hung_up.cancel()
        try:
            if not job.done():
                with self._trial.giving_up(unwanted):
                    await job
            return job.result()
        except DataError as error:  # as which `Trial.turn` raises all of medvid's errors
            status = next((status for kind, status in _STATUS.items() if isinstance(error.__cause__, kind)), 500)
            raise HTTPException(status, str(error)) from None
        except Exception as error:
            logging.getLogger("uvicorn.error").exception("The model failed on a clip.")
            failure = f"The model failed on this clip ({type(error).__name__}). See the server's terminal."
            raise HTTPException(500, failure) from None


async def answer_disk_error(request: Request, error: OSError) -> JSONResponse:
    """Log why a clip could not be stored, and tell the caller."""
    logging.getLogger("uvicorn.error").error("A clip could not be stored.", exc_info=error)
    return await refuse(request, 500, "The server cannot keep the clip. See its terminal.")


async def refuse(request: Request, status: int, sentence: str) -> JSONResponse:
    """Return an error. First drop the rest of the body, for a while: many clients read nothing until it is sent."""
    if status != 408 and "expect" not in request.headers:
        with suppress(TimeoutError, ClientDisconnect, RuntimeError):  # the last: all of it has been read
            async with asyncio.timeout(_LINGER_S):
                async for _ in request.stream():
                    pass
    return JSONResponse({"error": sentence}, status, ERROR_HEADERS.get(status))

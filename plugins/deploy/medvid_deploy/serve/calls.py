"""Request handling that the page and the API share: concurrency limit, cancellation and error responses.

A route takes a slot with `RequestPool.admit` before it receives the upload, and then runs its prediction with
`RequestPool.run_cancellable`. The slots limit how many requests are uploading or waiting, whereas the queue of
`InferenceService` lets only one of them use the model.
"""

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
from medvid_deploy.serve.limits import MAX_CONCURRENT_REQUESTS, TooLargeError
from medvid_deploy.serve.request_queue import QueueTimeoutError
from medvid_deploy.serve.service import InferenceService

ERROR_HEADERS = {
    401: {"www-authenticate": 'Basic realm="medvid", charset="UTF-8"'},
    408: {"connection": "close"},
    503: {"retry-after": "10"},
}
_DRAIN_TIMEOUT_S = 10
"""How long the unread body of a refused request is received, before the error is sent anyway."""
_STATUS_BY_ERROR = {TooLargeError: 413, QueueTimeoutError: 503, StoppedError: 503, DataError: 422, ConfigError: 422}
"""The HTTP status of an error is that of the first matching type; any other error gives 500."""


class RequestPool:
    """Runs predictions in threads, and admits at most `MAX_CONCURRENT_REQUESTS` uploading or waiting requests."""

    def __init__(self, service: InferenceService) -> None:
        self._service = service
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_REQUESTS)
        self._threads = ThreadPoolExecutor(MAX_CONCURRENT_REQUESTS, "medvid-serve")

    async def admit(self) -> AsyncIterator[Path]:
        """Take a slot, and yield a folder for the upload and the response, so that slow clients block no inference."""
        if self._slots.locked():
            raise HTTPException(
                503, f"The server is busy with {MAX_CONCURRENT_REQUESTS} other clips. Send this one again later."
            )
        async with self._slots:
            with tempfile.TemporaryDirectory(dir=self._service.folder, ignore_cleanup_errors=True) as folder:
                yield Path(folder)

    async def run_cancellable[T](self, work: Callable[[threading.Event], T], request: Request) -> T:
        """Run a prediction in a thread, and cancel it if the client disconnects. A failure raises an HTTPException."""
        cancelled = threading.Event()
        job = asyncio.wrap_future(self._threads.submit(work, cancelled))
        # The body has been read, so the only message that can still arrive is the client's disconnection.
        disconnect = asyncio.ensure_future(request.receive())
        with suppress(asyncio.CancelledError):  # the server is stopping; the client gets an error below
            await asyncio.wait([job, disconnect], return_when=asyncio.FIRST_COMPLETED)
        disconnect.cancel()
        try:
            if not job.done():
                with self._service.cancel_request(cancelled):
                    await job
            return job.result()
        except DataError as error:  # `InferenceService.acquire_model` wraps all of medvid's errors in a DataError
            status = next(
                (status for error_type, status in _STATUS_BY_ERROR.items() if isinstance(error.__cause__, error_type)),
                500,
            )
            raise HTTPException(status, str(error)) from None
        except Exception as error:
            logging.getLogger("uvicorn.error").exception("The model failed on a clip.")
            failure = f"The model failed on this clip ({type(error).__name__}). See the server's terminal."
            raise HTTPException(500, failure) from None


async def handle_disk_error(request: Request, error: OSError) -> JSONResponse:
    """Log why a clip could not be stored, and return an error response."""
    logging.getLogger("uvicorn.error").error("A clip could not be stored.", exc_info=error)
    return await make_error_response(request, 500, "The server cannot keep the clip. See its terminal.")


async def make_error_response(request: Request, status: int, message: str) -> JSONResponse:
    """Return a JSON error. The request's body is drained first, since many clients read nothing until it is sent."""
    # A stalled upload (408) would never finish, and a client that sent "Expect: 100-continue" has sent no body yet.
    if status != 408 and "expect" not in request.headers:
        with suppress(TimeoutError, ClientDisconnect, RuntimeError):  # RuntimeError: it has been read already
            async with asyncio.timeout(_DRAIN_TIMEOUT_S):
                async for _ in request.stream():
                    pass
    return JSONResponse({"error": message}, status, ERROR_HEADERS.get(status))

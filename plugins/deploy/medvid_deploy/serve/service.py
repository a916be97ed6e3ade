"""The server's inference queue: runs a model on one clip at a time, as ``predict`` does, in a temporary folder.

The demo page and the HTTP API share one `InferenceService`. Each request runs in its own thread::

    with service.acquire_model(cancelled) as folder:   # waits for its turn
        ...                                            # puts the clip into the folder, and validates it
        predicted = service.predict(file, prompts)

A thread cannot be interrupted from outside. To cancel a request, its event ``cancelled`` is set, and a global forward
pre-hook is installed, which raises `StoppedError` when the network enters its next layer.
"""

import os
import tempfile
import threading
import traceback
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook

from medvid.apply import check_positions
from medvid.apply.case_files import predict_into
from medvid.audience import address_visitor
from medvid.media.formats import collect_format_notes
from medvid.media.held import cache_frames
from medvid.prediction.case_folders import describe_provenance
from medvid.prediction.outcome import Prediction
from medvid.prediction.predictor import Predictor
from medvid.prediction.results import Predicted
from medvid.system.current_gpu import use_gpu
from medvid.system.hashes import hash_value
from medvid.system.open_files import release_files
from medvid_core.errors import DataError, MedvidError, StoppedError
from medvid_core.io.json import write_json
from medvid_core.remarks import Remark, make_remarks
from medvid_core.tasks import find_mask_output
from medvid_deploy.serve import view
from medvid_deploy.serve.clips import UploadedClip, validate_clip
from medvid_deploy.serve.limits import Limits

_STOPPED_MESSAGE = "The server was stopped."


class QueueTimeoutError(MedvidError):
    """A request timed out while it waited for the model."""


class InferenceService:
    """A model behind a first-in, first-out queue, so that it processes one clip at a time.

    Args:
        model: made by medvid.
        folder: for its temporary files.
        limits: the largest clip.
        adapt: the setting ``clip.adapt`` (test-time normalisation) for all clips; None leaves it unset.

    Attributes:
        promptable_output: the segmentation output that visitors can prompt; None if the model takes no prompts.
    """

    def __init__(self, model: nn.Module, folder: Path, limits: Limits, *, adapt: bool | None = None) -> None:
        self._settings = {} if adapt is None else {"clip.adapt": adapt}
        self.predictor = Predictor.load(model)
        self.info = self.predictor.info
        self.folder = folder
        self.limits = limits
        self.promptable_output = find_mask_output(self.info.outputs) if self.info.spec.prompts else None
        self._queue_changed = threading.Condition()
        self._is_stopped = False
        self._queue: list[threading.Event] = []  # each request's cancellation event; the first one is running

    def fingerprint_model(self) -> str:
        """Return a hash of all that determines the results, which is the same after a restart with the same model."""
        return hash_value(describe_provenance(self.predictor.model, **self._settings))

    def answer(self, clip: UploadedClip, cancelled: threading.Event | None = None) -> str:
        """Return the result for the page as HTML, with an embedded video. ``cancelled`` is for `cancel_request`.

        Raises:
            DataError: the clip cannot be used; the text names no folder.
        """
        with address_visitor(), self.acquire_model(cancelled or threading.Event()) as folder:
            file = folder / clip.name
            file.write_bytes(clip.content)
            case = validate_clip(file, self.limits)
            try:
                predicted = self.predict(file, clip.prompts)
            except StoppedError:
                raise
            except MedvidError as error:
                if self.promptable_output is None:
                    raise
                # A model that takes prompts may fail until it gets one. So the clip is shown without a result, and the
                # visitor can click on it. If the clip is damaged, rendering it raises the error again.
                remark = Remark("finding", f"No result yet: {_remove_folder_path(folder, str(error))}")
                predicted = Predicted(folder=folder, prediction=Prediction(case=case, outputs=(), remarks=(remark,)))
            return view.render_result(predicted, clip.prompts, self.promptable_output)

    def stop(self) -> None:
        """Abort the running prediction at its next layer, wait until its files are gone, and refuse new requests."""
        self._is_stopped = True
        with register_module_forward_pre_hook(self._raise_if_cancelled), self._queue_changed:
            self._queue_changed.wait_for(lambda: not self._queue)

    @contextmanager
    def cancel_request(self, cancelled: threading.Event) -> Iterator[None]:
        """Cancel a running or queued request. While the context is active, its prediction stops at the next layer."""
        with self._queue_changed:
            cancelled.set()
            self._queue_changed.notify_all()
        with register_module_forward_pre_hook(self._raise_if_cancelled):
            yield

    @contextmanager
    def acquire_model(self, cancelled: threading.Event, wait_s: float | None = None) -> Iterator[Path]:
        """Wait until the model is free, and yield a folder that is removed afterwards.

        Args:
            cancelled: a new event, for `cancel_request`.
            wait_s: the timeout in seconds; None for no timeout.

        Raises:
            DataError: wraps any of medvid's errors, which becomes its cause; the message names no folder.
        """
        with self._queue_changed:
            if self._is_stopped:  # its folder may be gone
                raise DataError(_STOPPED_MESSAGE) from StoppedError(_STOPPED_MESSAGE)
            self._queue.append(cancelled)
            has_not_timed_out = self._queue_changed.wait_for(
                lambda: self._queue[0] is cancelled or cancelled.is_set(), wait_s
            )
        try:
            if not has_not_timed_out or cancelled.is_set():
                busy = QueueTimeoutError(
                    f"The model was busy for {wait_s} s. Send the clip again later, or raise --max-wait."
                )
                raise DataError(str(busy)) from busy
            with use_gpu(self.predictor.device), self._open_scratch_folder() as folder:
                self._raise_if_cancelled()
                yield folder
        finally:
            with self._queue_changed:
                self._queue.remove(cancelled)
                self._queue_changed.notify_all()

    def _raise_if_cancelled(self, *_: object) -> None:
        """Raise if the server stops or the running request is cancelled. It also serves as a forward pre-hook."""
        if self._is_stopped:
            raise StoppedError(_STOPPED_MESSAGE)
        if any(running.is_set() for running in self._queue[:1]):
            raise StoppedError("The caller has hung up.")

    @contextmanager
    def _open_scratch_folder(self) -> Iterator[Path]:
        """Yield a temporary folder, and remove its path from the messages of medvid's errors."""
        # With a segmentation model, the decoded frames and the written masks are cached during the request.
        frame_cache = cache_frames() if find_mask_output(self.info.outputs) else nullcontext()
        with tempfile.TemporaryDirectory(dir=self.folder) as folder, frame_cache:
            try:
                yield Path(folder)
            except Exception as error:
                _clear_tracebacks(error)
                if isinstance(error, MedvidError):
                    raise DataError(_remove_folder_path(Path(folder), str(error))) from error
                raise
            finally:
                release_files()

    def predict(self, file: Path, prompts: Sequence[Mapping[str, Any]]) -> Predicted:
        """Return the prediction for a file, with the notes that ``medvid-run predict`` would print.

        The file must lie in the folder that `acquire_model` has yielded, where the results are written too.
        """
        folder = file.parent
        videos = self.predictor.open(file, settings=self._settings, cache=folder / "cache").by_study()
        write_json(folder / "prompts.json", {"prompts": prompts})
        prompts_by_case = videos.read_prompts(folder / "prompts.json") if prompts else {}
        prepared = videos.prepare(videos.listing.keep_rejected())
        if not prepared.cases:
            raise DataError(" ".join(prepared.errors.values()))
        ((case, _),) = prepared.cases
        if case.assessment and case.assessment.refusal:
            raise DataError(case.assessment.refusal)
        if not prompts_by_case:
            check_positions(videos.predictor, [case], videos.windows)
        predicted = predict_into(folder, videos.predictor, case, videos.windows, prompts_by_case.get(case.case_id))
        notes = [*videos.notes, *prepared.notes, *videos.found[0].notes]
        notes += collect_format_notes(videos.found, videos.windows.clip.black_out)
        notes += [note for case_prompts in prompts_by_case.values() for note in case_prompts.notes]
        remarks = make_remarks("note", (_remove_folder_path(folder, str(note)) for note in notes))
        return replace(predicted, prediction=predicted.prediction.add_remarks(remarks))


def _clear_tracebacks(error: BaseException | None) -> None:
    """Clear the local variables in the tracebacks of an exception chain: they may keep a memory-mapped file open."""
    while error is not None:
        traceback.clear_frames(error.__traceback__)
        error = error.__context__


def _remove_folder_path(folder: Path, text: str) -> str:
    """Remove a folder's path from a message."""
    return text.replace(f"{folder}{os.sep}", "").replace(f"{folder.as_posix()}/", "")

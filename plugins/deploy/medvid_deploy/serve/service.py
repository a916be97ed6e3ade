"""Run the served model on one clip at a time, as ``medvid-run predict`` does, in a temporary folder.

The demo page and the HTTP API share one `InferenceService`. Each request runs in its own thread::

    with service.acquire_model(cancelled) as folder:   # waits for its turn
        ...                                            # puts the clip into the folder, and validates it
        predicted = service.predict(file, prompts)

A *case* is medvid's record of one video. *Prompts* are the clicks, boxes or masks that select a structure to segment::

    [{"frame": 0, "points": [[120, 80]]}]

Messages are sent to the client, so the path of the temporary folder is removed from them.
"""

import os
import tempfile
import threading
import traceback
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

from torch import nn

from medvid.apply import check_positions
from medvid.apply.case_files import predict_into
from medvid.audience import address_visitor
from medvid.media.formats import collect_format_notes
from medvid.media.held import cache_frames
from medvid.prediction.case_folders import describe_provenance
from medvid.prediction.outcome import Prediction
from medvid.prediction.predictor import Predictor
from medvid.prediction.results import Predicted
from medvid.prediction.videos import VideoListing
from medvid.system.current_gpu import use_gpu
from medvid.system.hashes import hash_value
from medvid.system.open_files import release_files
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, MedvidError, StoppedError
from medvid_core.io.json import write_json
from medvid_core.remarks import Remark, make_remarks
from medvid_core.tasks import find_mask_output
from medvid_deploy.serve import view
from medvid_deploy.serve.clips import UploadedClip, validate_clip
from medvid_deploy.serve.limits import Limits
from medvid_deploy.serve.request_queue import RequestQueue


class InferenceService:
    """A model behind a first-in, first-out queue, so that it processes one clip at a time.

    Args:
        model: a trained model, as `Predictor.load` takes it.
        folder: where the temporary folders of the requests are created.
        limits: the largest clip that is accepted.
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
        self._queue = RequestQueue()

    def fingerprint_model(self) -> str:
        """Return a hash of all that determines the results, which is the same after a restart with the same model."""
        return hash_value(describe_provenance(self.predictor.model, **self._settings))

    def answer(self, clip: UploadedClip, cancelled: threading.Event | None = None) -> str:
        """Return the demo page's HTML for a clip, with an embedded video. ``cancelled`` is for `cancel_request`.

        Raises:
            DataError: the clip cannot be used.
        """
        # `address_visitor` words all messages for a visitor of the page, and not for a user of the command line.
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
                predicted = _make_empty_result(case, folder, reason=str(error))
            return view.render_result(predicted, clip.prompts, self.promptable_output)

    @contextmanager
    def acquire_model(self, cancelled: threading.Event, wait_s: float | None = None) -> Iterator[Path]:
        """Wait until the model is free, and yield a folder that is removed afterwards.

        Args:
            cancelled: a new event, for `cancel_request`.
            wait_s: the timeout in seconds; None for no timeout.

        Raises:
            DataError: wraps any of medvid's errors, which becomes its cause; the message names no folder.
        """
        with (
            self._queue.take_turn(cancelled, wait_s),
            use_gpu(self.predictor.device),
            self._open_scratch_folder() as folder,
        ):
            self._queue.raise_if_cancelled()
            yield folder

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
                release_files()  # the video readers close their files before the folder is removed

    def predict(self, file: Path, prompts: Sequence[Mapping[str, Any]]) -> Predicted:
        """Return the prediction for a file, with the notes that ``medvid-run predict`` would print.

        The file must lie in the folder that `acquire_model` has yielded, where the results are written too.
        """
        folder = file.parent
        videos = self.predictor.open(file, settings=self._settings, cache=folder / "cache").by_study()
        prompts_file = folder / "prompts.json"
        write_json(prompts_file, {"prompts": prompts})
        prompts_by_case = videos.read_prompts(prompts_file) if prompts else {}

        # Run the model's preprocessor, if it has one. A video that it rejects is kept, with the reason.
        preprocessed = videos.prepare(videos.listing.keep_rejected())
        case = _require_accepted_case(preprocessed)
        if not prompts_by_case:  # warn if a frame's prediction depends on its position in the sliding window
            check_positions(videos.predictor, [case], videos.windows)
        predicted = predict_into(folder, videos.predictor, case, videos.windows, prompts_by_case.get(case.case_id))

        uploaded_case = videos.found[0]  # the video before the preprocessor
        notes = [*videos.notes, *preprocessed.notes, *uploaded_case.notes]
        notes += collect_format_notes(videos.found, videos.windows.clip.black_out)
        for case_prompts in prompts_by_case.values():
            notes += case_prompts.notes
        remarks = make_remarks("note", (_remove_folder_path(folder, str(note)) for note in notes))
        return replace(predicted, prediction=predicted.prediction.add_remarks(remarks))

    def cancel_request(self, cancelled: threading.Event) -> AbstractContextManager[None]:
        """Cancel a running or queued request. While the context is active, its prediction stops at the next layer."""
        return self._queue.cancel(cancelled)

    def stop(self) -> None:
        """Abort the running prediction at its next layer, wait until its files are gone, and refuse new requests."""
        self._queue.stop()


def _require_accepted_case(preprocessed: VideoListing) -> Case:
    """Return the listing's only case. Raise a `DataError` if it is unreadable, or the preprocessor has rejected it."""
    if not preprocessed.cases:
        raise DataError(" ".join(preprocessed.errors.values()))
    [(case, _folder_name)] = preprocessed.cases
    if case.assessment and case.assessment.refusal:
        raise DataError(case.assessment.refusal)
    return case


def _make_empty_result(case: Case, folder: Path, reason: str) -> Predicted:
    """Return a result without predictions, which only says why there are none."""
    remark = Remark("finding", f"No result yet: {_remove_folder_path(folder, reason)}")
    return Predicted(folder=folder, prediction=Prediction(case=case, outputs=(), remarks=(remark,)))


def _clear_tracebacks(error: BaseException | None) -> None:
    """Clear the local variables in the tracebacks of an exception chain: they may keep a memory-mapped file open."""
    while error is not None:
        traceback.clear_frames(error.__traceback__)
        error = error.__context__


def _remove_folder_path(folder: Path, text: str) -> str:
    """Remove a folder's path from a message."""
    return text.replace(f"{folder}{os.sep}", "").replace(f"{folder.as_posix()}/", "")

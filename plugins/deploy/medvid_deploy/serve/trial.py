"""Run a model on one clip as ``predict`` does. Files exist only while that lasts."""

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

from medvid.apply import check_positions, predict_into
from medvid.audience import address_visitor
from medvid.media.formats import format_notes
from medvid.media.held import hold_frames
from medvid.prediction.case_folders import made_by
from medvid.prediction.outcome import Prediction
from medvid.prediction.predictor import Predictor
from medvid.prediction.results import Predicted
from medvid.system.cards import use_card
from medvid.system.hashes import hash_of
from medvid.system.open_files import release_files
from medvid_core.errors import DataError, MedvidError, StoppedError
from medvid_core.io.json import write_json
from medvid_core.remarks import Remark, make_remarks
from medvid_core.tasks import masks_of
from medvid_deploy.serve import view
from medvid_deploy.serve.clips import Clip, checked
from medvid_deploy.serve.limits import Limits

_STOPPED = "The server was stopped."


class BusyError(MedvidError):
    """A clip that has waited for its turn in vain."""


class Trial:
    """A model that answers one clip at a time, in the order of their arrival.

    Args:
        model: made by medvid.
        folder: for its temporary files.
        limits: the largest clip.
        adapt: ``clip.adapt``, for all clips.

    Attributes:
        prompted: the masks that visitors can point at; None if the model takes no prompts.
    """

    def __init__(self, model: nn.Module, folder: Path, limits: Limits, *, adapt: bool | None = None) -> None:
        self._settings = {} if adapt is None else {"clip.adapt": adapt}
        self.predictor = Predictor.load(model)
        self.info = self.predictor.info
        self.folder = folder
        self.limits = limits
        self.prompted = masks_of(self.info.outputs) if self.info.spec.prompts else None
        self._changed = threading.Condition()
        self._stopped = False
        self._line: list[threading.Event] = []  # whether each clip is given up; the first has its turn

    def fingerprint_model(self) -> str:
        """Return a hash of all that determines the results, which is the same after a restart with the same model."""
        return hash_of(made_by(self.predictor.model, **self._settings))

    def answer(self, clip: Clip, unwanted: threading.Event | None = None) -> str:
        """Return the result for a visitor as HTML, with its video inside. ``unwanted`` is for `giving_up`.

        Raises:
            DataError: the clip cannot be used; the text names no folder.
        """
        with address_visitor(), self.turn(unwanted or threading.Event()) as folder:
            file = folder / clip.name
            file.write_bytes(clip.content)
            case = checked(file, self.limits)
            try:
                predicted = self.predict(file, clip.prompts)
            except StoppedError:
                raise
            except MedvidError as error:
                if self.prompted is None:
                    raise
                # some models find nothing until they are prompted; a damaged clip fails again here
                why = Remark("finding", f"No result yet: {_without(folder, str(error))}")
                predicted = Predicted(folder=folder, prediction=Prediction(case=case, outputs=(), remarks=(why,)))
            return view.render_result(predicted, clip.prompts, self.prompted)

    def stop(self) -> None:
        """End the prediction that is running at its next layer, wait until its files are gone, and refuse others."""
        self._stopped = True
        with register_module_forward_pre_hook(self._require_wanted), self._changed:
            self._changed.wait_for(lambda: not self._line)

    @contextmanager
    def giving_up(self, unwanted: threading.Event) -> Iterator[None]:
        """End a `turn`, or the wait for it. While the block lasts, its prediction stops at the next layer."""
        with self._changed:
            unwanted.set()
            self._changed.notify_all()
        with register_module_forward_pre_hook(self._require_wanted):
            yield

    @contextmanager
    def turn(self, unwanted: threading.Event, wait_s: float | None = None) -> Iterator[Path]:
        """Wait until the model is free, and yield a folder that is removed afterwards.

        Args:
            unwanted: a new event, for `giving_up`.
            wait_s: the longest wait; None: any.

        Raises:
            DataError: in place of any of medvid's errors, which is its cause; the text names no folder.
        """
        with self._changed:
            if self._stopped:  # its folder may be gone
                raise DataError(_STOPPED) from StoppedError(_STOPPED)
            self._line.append(unwanted)
            in_time = self._changed.wait_for(lambda: self._line[0] is unwanted or unwanted.is_set(), wait_s)
        try:
            if not in_time or unwanted.is_set():
                busy = BusyError(f"The model was busy for {wait_s} s. Send the clip again later, or raise --max-wait.")
                raise DataError(str(busy)) from busy
            with use_card(self.predictor.device), self._scratch() as folder:
                self._require_wanted()
                yield folder
        finally:
            with self._changed:
                self._line.remove(unwanted)
                self._changed.notify_all()

    def _require_wanted(self, *_: object) -> None:
        if self._stopped:
            raise StoppedError(_STOPPED)
        if any(first.is_set() for first in self._line[:1]):
            raise StoppedError("The caller has hung up.")

    @contextmanager
    def _scratch(self) -> Iterator[Path]:
        holding = hold_frames() if masks_of(self.info.outputs) else nullcontext()
        with tempfile.TemporaryDirectory(dir=self.folder) as folder, holding:
            try:
                yield Path(folder)
            except Exception as error:
                _clear_frames(error)
                if isinstance(error, MedvidError):
                    raise DataError(_without(Path(folder), str(error))) from error
                raise
            finally:
                release_files()

    def predict(self, file: Path, prompts: Sequence[Mapping[str, Any]]) -> Predicted:
        """Return the prediction for a file in the folder of a `turn`, with the notes that the command would print."""
        folder = file.parent
        videos = self.predictor.open(file, settings=self._settings, cache=folder / "cache").by_study()
        write_json(folder / "prompts.json", {"prompts": prompts})
        pointed = videos.read_prompts(folder / "prompts.json") if prompts else {}
        ready = videos.prepare(videos.opened.keep_refused())
        if not ready.cases:
            raise DataError(" ".join(ready.failed.values()))
        ((case, _),) = ready.cases
        if case.assessment and case.assessment.refusal:
            raise DataError(case.assessment.refusal)
        if not pointed:
            check_positions(videos.predictor, [case], videos.windows)
        predicted = predict_into(folder, videos.predictor, case, videos.windows, pointed.get(case.case_id))
        notes = [*videos.notes, *ready.notes, *videos.found[0].notes]
        notes += format_notes(videos.found, videos.windows.clip.black_out)
        notes += [note for own in pointed.values() for note in own.notes]
        remarks = make_remarks("note", (_without(folder, str(note)) for note in notes))
        return replace(predicted, prediction=predicted.prediction.add_remarks(remarks))


def _clear_frames(error: BaseException | None) -> None:
    """Drop the variables in the tracebacks of an error and of those before it: they may hold a mapped file."""
    while error is not None:
        traceback.clear_frames(error.__traceback__)
        error = error.__context__


def _without(folder: Path, text: str) -> str:
    """Return a message without the folder."""
    return text.replace(f"{folder}{os.sep}", "").replace(f"{folder.as_posix()}/", "")
